// Writes and reads tar archives of a directory, in the format that every tar can read: ustar of POSIX.1-1988.

import { COMPRESSED_FORMAT_BYTES, FORMAT_FILE, ProglogError, newerFormat } from "./error.js";

/** The file that marks a directory as an unfinished copy of a log. */
export const UNFINISHED = "proglog.unfinished";

const BLOCK_BYTES = 512;
const NAME_BYTES = 100;
/**
 * Largest size of an extension header. It comes before a file's header and holds, for example, a name that is too long
 * for that header.
 */
const EXTENSION_BYTES_MAX = 1 << 20;
/** The place of the checksum in a header. These bytes count as spaces when the checksum is computed. */
const CHECKSUM = { at: 148, bytes: 8 };

/**
 * Returns the header of a file. It has no date, so that the same files always make the same archive.
 *
 * @param {string} name
 * @param {number} bytes
 */
export function header(name, bytes) {
  const block = new Uint8Array(BLOCK_BYTES);
  const encoded = new TextEncoder().encode(name);
  if (encoded.length > NAME_BYTES) throw new ProglogError("TooLarge", `the file name "${name}" is too long for a tar archive`);
  block.set(encoded);
  const text = (/** @type {number} */ at, /** @type {string} */ value) => block.set(new TextEncoder().encode(value), at);
  text(100, "0000644\0");
  text(108, "0000000\0");
  text(116, "0000000\0");
  text(124, `${bytes.toString(8).padStart(11, "0")} `);
  text(136, "00000000000 ");
  text(156, "0");
  text(257, "ustar\x0000");
  text(CHECKSUM.at, `${checksum(block).toString(8).padStart(6, "0")}\0 `);
  return block;
}

/** Returns the zeros that fill the last block of a file. @param {number} bytes the file's size */
export function padding(bytes) {
  return new Uint8Array((BLOCK_BYTES - (bytes % BLOCK_BYTES)) % BLOCK_BYTES);
}

/** Returns the end of an archive. */
export function end() {
  return new Uint8Array(2 * BLOCK_BYTES);
}

/**
 * Returns the files in an archive of a log's directory, by name.
 *
 * @param {Blob} archive
 * @param {(name: string) => boolean} isNeeded whether a log needs the file with this name
 * @returns {Promise<Map<string, Blob>>}
 * @throws {ProglogError} if this is not a tar archive, or does not have exactly one log of a known format
 */
export async function filesOf(archive, isNeeded) {
  /** @type {Map<string, Blob>} */
  const files = new Map();
  for await (const { name, contents } of entries(archive, isNeeded)) {
    if (files.has(name)) {
      throw new ProglogError("Corrupt", `the archive has "${name}" twice; make an archive of the log's directory alone`);
    }
    files.set(name, contents);
  }
  if (![...files.keys()].some((name) => /^\d+\.store$/.test(name))) {
    throw new ProglogError("Corrupt", "there is no log in the archive: it has no file such as 0.store; make an archive of a log's directory");
  }
  if (files.has(UNFINISHED)) {
    throw new ProglogError("Corrupt", "the archive has an unfinished copy of a log; finish the copy, and make a new archive");
  }
  return files;
}

/**
 * Yields the regular files in an archive by base name, without copying their contents. Skips other entries. Throws if a
 * needed file is a link, a sparse file or another special file, because the imported log would lack that file.
 *
 * @param {Blob} archive
 * @param {(name: string) => boolean} [isNeeded]
 * @returns {AsyncGenerator<{ name: string, contents: Blob }>}
 * @throws {ProglogError} if this is not a tar archive
 */
export async function* entries(archive, isNeeded = () => true) {
  /** The data from extension headers about the next file. @type {Extension} */
  let told = {};
  for (let at = 0; at < archive.size; ) {
    const block = new Uint8Array(await archive.slice(at, at + BLOCK_BYTES).arrayBuffer());
    at += BLOCK_BYTES;
    const isWhole = block.length === BLOCK_BYTES;
    if (isWhole && block.every((byte) => byte === 0)) return;
    const bytes = isWhole ? octal(block, 124, 12) : NaN;
    if (!(octal(block, CHECKSUM.at, CHECKSUM.bytes) === checksum(block)) || !(at + bytes <= archive.size)) {
      throw at === BLOCK_BYTES && block[0] === 0x1f && block[1] === 0x8b ? compressed() : damaged(at - BLOCK_BYTES);
    }
    const type = String.fromCharCode(block[156] ?? 0);
    const contents = archive.slice(at, at + bytes);
    const start = at;
    at += bytes + padding(bytes).length;
    if (/^[LKxg]$/.test(type)) {
      const extension = bytes <= EXTENSION_BYTES_MAX && extensionIn(type, new Uint8Array(await contents.arrayBuffer()));
      if (!extension) throw damaged(start);
      told = { ...told, ...extension };
      continue;
    }
    const path = told.path ?? text(block, 0, NAME_BYTES);
    const name = path.slice(path.lastIndexOf("/") + 1);
    const isSparse = type === "S" || told.isSparse || path.includes("GNUSparseFile.");
    told = {};
    if (name === FORMAT_FILE && type !== "5" && bytes !== COMPRESSED_FORMAT_BYTES) throw newerFormat("the log in the archive");
    if ((isSparse || /^[1-46]$/.test(type)) && isNeeded(name)) {
      throw new ProglogError("Corrupt", `"${name}" in the archive is a link, or a sparse file with its holes left out; make an archive of plain files, without \`tar --sparse\``);
    }
    if ((type === "0" || type === "\0") && name) yield { name, contents };
  }
  // The zeros that end an archive are missing, so files may be missing, too.
  throw damaged(archive.size);
}

/** @typedef {{ path?: string, isSparse?: boolean }} Extension */

/**
 * Reads an extension header of GNU tar or POSIX.1-2001, which describes the next file. Returns undefined if it is
 * invalid.
 *
 * @param {string} type
 * @param {Uint8Array} bytes
 * @returns {Extension | undefined}
 */
function extensionIn(type, bytes) {
  if (type === "L") return { path: text(bytes, 0, bytes.length) };
  /** @type {Extension} */
  const extension = {};
  for (let at = 0; type === "x" && at < bytes.length; ) {
    const length = parseInt(text(bytes, at, 10), 10);
    const [, key, value] = /^\d+ ([^=]+)=(.*)\n$/s.exec(new TextDecoder().decode(bytes.subarray(at, at + length))) ?? [];
    if (key === undefined) return undefined;
    if (key === "path" && value) extension.path = value;
    if (key.startsWith("GNU.sparse.")) extension.isSparse = true;
    at += length;
  }
  return extension;
}

/** @param {number} at */
function damaged(at) {
  return new ProglogError("Corrupt", `this is not a tar archive, or it is cut short or damaged at byte ${at}; make a new archive`);
}

function compressed() {
  return new ProglogError("Corrupt", 'the archive is compressed with gzip; decompress it first, for example with `new DecompressionStream("gzip")`');
}

/** @param {Uint8Array} block */
function checksum(block) {
  const { at, bytes } = CHECKSUM;
  return block.reduce((sum, byte, index) => sum + (index >= at && index < at + bytes ? 0x20 : byte), 0);
}

/**
 * @param {Uint8Array} block
 * @param {number} at
 * @param {number} bytes
 */
function text(block, at, bytes) {
  const field = block.subarray(at, at + bytes);
  const ends = field.indexOf(0);
  return new TextDecoder().decode(ends < 0 ? field : field.subarray(0, ends));
}

/**
 * @param {Uint8Array} block
 * @param {number} at
 * @param {number} bytes
 */
function octal(block, at, bytes) {
  const digits = text(block, at, bytes).trim();
  return /^[0-7]+$/.test(digits) ? parseInt(digits, 8) : NaN;
}
