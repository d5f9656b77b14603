// Generates the reference of commands and environment variables from the program's help.

import { execFileSync } from "node:child_process";

import { codeBlock, escaped, stagePage, table } from "./pages.js";

/** An option or argument, and its indented description. */
const OPTION = /^ {2,6}([-<[].*)\n(?= {10})((?: {10}.*\n|\n)+)/gm;

/**
 * @param {string} program
 * @returns {import("./pages.js").Entry[]}
 */
export function writeCommands(program) {
  const help = (/** @type {string[]} */ ...command) => execFileSync(program, ["help", ...command], { encoding: "utf8", env: {} });
  const [, list = "", rest = ""] = /^Commands:\n([^]*?)\n\n([^]*)/m.exec(help()) ?? [];
  const commands = (list.match(/(?<=^ {2})(?!help)\S+/gm) ?? []).map((name) => ({ name, text: help(name) }));
  const rows = commands.map(({ name, text }) => [`[\`${name}\`](${name}.md)`, summary(text)]);
  const overview = stagePage("docs/reference/commands/README.md", "# Commands", table(["Command", "Purpose"], rows), toMarkdown(rest));
  const pages = commands.map(({ name, text }) => ({ [name]: stagePage(`docs/reference/commands/${name}.md`, `# proglog ${name}`, toMarkdown(text)) }));
  return [{ Commands: [overview, ...pages] }, { "Environment variables": writeVariables(commands) }];
}

/** @param {string} help */
function toMarkdown(help) {
  return help.split(/(?<=\n\n)(?=\S)/).map((block) => {
    if (block.startsWith("Usage: ")) return `## Usage\n\n${codeBlock(block.replace(/^.{7}/gm, ""))}`;
    const [, title, note = "", body = ""] = /^(.+?)(?: (\(.*\)))?:\n( [^]*)/.exec(block) ?? [];
    if (!title) return escaped(block);
    const options = body.replace(OPTION, (_, usage, text) => {
      const description = escaped(text.replace(/^ +/gm, "").replace(/:\n- /g, ":\n\n- ").replace(/\[default:\s([^\]]*)\]/, "(default: $1)"));
      return `### \`${usage}\` {#${/--[\w-]+/.exec(usage) ?? /\w+/.exec(usage)}}\n\n${description}\n`;
    });
    return `## ${title}\n\n${escaped(note)}\n\n${options === body ? codeBlock(body.replace(/^ {2}/gm, "")) : options}`;
  }).join("\n\n");
}

/** @param {{ name: string, text: string }[]} commands */
function writeVariables(commands) {
  const serve = commands.find(({ name }) => name === "serve")?.text ?? "";
  const options = [...serve.matchAll(OPTION)].flatMap(([, usage = "", text = ""]) => {
    const option = /--(?!help)([\w-]+)/.exec(usage)?.[1];
    return option ? [{ variable: `PROGLOG_${option.toUpperCase().replaceAll("-", "_")}`, option, text }] : [];
  });
  if (options.length === 0) throw new Error("the help of `proglog serve` has an unknown layout; correct packaging/site/commands.js");
  const mentioned = new Set(commands.flatMap(({ text }) => text.match(/PROGLOG_\w+/g) ?? []).sort());
  for (const { variable } of options) mentioned.delete(variable);
  const others = [...mentioned].map((variable) => {
    const users = commands.filter(({ text }) => text.split(/\W/).includes(variable));
    return [`\`${variable}\``, users.map(({ name }) => `[${name}](commands/${name}.md)`).join(", ")];
  });
  return stagePage(
    "docs/reference/variables.md",
    "# Environment variables",
    "## Options of the server",
    "Each option of `proglog serve` can also be set as an environment variable. The command line takes precedence.",
    table(["Variable", "Purpose"], options.map(({ variable, option, text }) => [`[\`${variable}\`](commands/serve.md#--${option})`, summary(text)])),
    "## Secrets and settings of clients",
    table(["Variable", "Described with"], others),
    "For [TLS](../security/tls.md), clients also read `PROGLOG_CA`, `PROGLOG_CERT` and `PROGLOG_KEY`.",
  );
}

/** Returns the first paragraph as one line. @param {string} text */
function summary(text) {
  return escaped(text.split(/\n *\n/)[0]?.trim().replace(/\s+/g, " "));
}
