// Collects the site's Markdown in one directory. Files keep their paths in the repository, so relative links still work.

import { cpSync, existsSync, mkdirSync, readFileSync, readdirSync, statSync, writeFileSync } from "node:fs";
import { dirname, extname, join, relative } from "node:path";
import { fileURLToPath } from "node:url";

/** @typedef {{ [title: string]: string | (string | Entry)[] }} Entry a page or a section of the navigation */

export const ROOT = fileURLToPath(new URL("../..", import.meta.url));
export const WORK = join(ROOT, "target/site-build");
export const STAGE = join(WORK, "pages");
const NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---";
/** Matches code, or else a relative link, whose path is the second group. */
const CODE_OR_LINK = /(`+)[^]*?\1|(?<=\]\()(?!\w+:)([^)#\s]+)/g;

/** Copies the manual's pages, and all files to which they link. */
export function stageManual() {
  const below = (/** @type {string} */ path) => readdirSync(join(ROOT, path), { recursive: true }).map((name) => `${path}/${name}`);
  const paths = new Set([...readdirSync(ROOT), ...below("docs"), ...below("www/docs")].filter((path) => path.endsWith(".md")));
  for (const path of paths) {
    const file = join(ROOT, path);
    const follow = (/** @type {string} */ link) => {
      const target = join(dirname(path), link);
      // Zensical reports the links to missing files.
      if (!target.startsWith("..") && existsSync(join(ROOT, target))) paths.add(target);
      return relative(dirname(stagedPath(path)), stagedPath(target));
    };
    if (path.endsWith(".md")) {
      stagePage(path, fromGitHub(readFileSync(file, "utf8")).replace(CODE_OR_LINK, (code, _, link) => (link ? follow(link) : code)));
    } else if (stagedPath(path) === path) {
      cpSync(file, join(STAGE, path));
    } else {
      const text = statSync(file).isDirectory() ? readdirSync(file).join("\n") : readFileSync(file, "utf8");
      stagePage(stagedPath(path), NOT_SEARCHED, `# ${path}`, codeBlock(text, extname(path).slice(1)));
    }
  }
}

/** Source files and directories become pages. Zensical skips names that begin with a dot. @param {string} path */
function stagedPath(path) {
  return /\.(md|svg|png)$/.test(path) ? path : `source/${path.replace(/^\.|\/$/g, "")}.md`;
}

/**
 * Converts GitHub's Markdown to Python-Markdown, which needs four spaces for each level of a list, a blank line after an
 * item with several blocks, and no backslash before a `|` in a table's code.
 *
 * @param {string} text
 */
function fromGitHub(text) {
  /** The columns at which the content of each open list item begins. @type {number[]} */
  let columns = [];
  let [isCode, hasBlankLine] = [false, false];
  return text.replace(/^( *)(.*)$/gm, (line, /** @type {string} */ indent, /** @type {string} */ rest) => {
    hasBlankLine ||= !rest;
    if (!rest) return line;
    if (!isCode) columns = columns.filter((column) => column <= indent.length);
    const moved = "    ".repeat(columns.length) + line.slice(columns.at(-1));
    if (rest.startsWith("```")) isCode = !isCode;
    if (isCode) return moved;
    if (rest.startsWith("|")) return moved.replace(/`[^`]*`/g, (code) => code.replaceAll("\\|", "|"));
    const marker = /^([-*]|\d+\.) /.exec(rest)?.[0];
    if (!marker) return moved;
    columns.push(indent.length + marker.length);
    const separator = hasBlankLine ? "\n" : "";
    hasBlankLine = false;
    return separator + moved;
  });
}

/**
 * Reads the navigation from docs/README.md: a section for each heading, and a page for each item that begins with a link.
 *
 * @param {Record<string, Entry[]>} inserted further entries, by the page that they follow
 * @returns {Entry[]}
 */
export function readContents(inserted) {
  return readFileSync(join(ROOT, "docs/README.md"), "utf8").split(/^## /m).slice(1).flatMap((section) => {
    const entries = [...section.matchAll(/^[-*] \[(.+?)\]\(([^)#]+)/gm)].flatMap(([, title = "", link = ""]) => {
      const path = stagedPath(join("docs", link));
      return [{ [title.replaceAll("`", "")]: path }, ...(inserted[path] ?? [])];
    });
    return entries.length > 0 ? [{ [section.slice(0, section.indexOf("\n"))]: entries }] : [];
  });
}

/**
 * Writes a page, and returns its path.
 *
 * @param {string} path
 * @param {string[]} blocks
 */
export function stagePage(path, ...blocks) {
  mkdirSync(dirname(join(STAGE, path)), { recursive: true });
  writeFileSync(join(STAGE, path), `${blocks.join("\n\n")}\n`);
  return path;
}

/** @param {string} text */
export function codeBlock(text, language = "") {
  return `~~~~~~${language}\n${text.trimEnd()}\n~~~~~~`;
}

/**
 * Returns a table without its empty columns.
 *
 * @param {string[]} head
 * @param {string[][]} rows
 */
export function table(head, rows) {
  if (rows.length === 0) return "";
  const isUsed = head.map((_, column) => rows.some((row) => row[column]));
  return [head, head.map(() => "---"), ...rows].map((row) => `| ${row.filter((_, column) => isUsed[column]).join(" | ")} |`).join("\n");
}

/** Turns plain text, which may have code in backticks, into Markdown. Options and variables become code, too. */
export function escaped(text = "") {
  const marked = text.replace(/`[^`]*`|(--[a-z][\w-]*|PROGLOG_\w+)/g, (code, name) => (name ? `\`${name}\`` : code));
  return marked.replace(/`[^`]*`|[\\*<[|]/g, (found) => (found.length > 1 ? found : found === "<" ? "&lt;" : `\\${found}`));
}
