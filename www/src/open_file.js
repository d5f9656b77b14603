// Opens a file in the origin private file system for reading and writing.

/**
 * How long to wait for a file that is open elsewhere. When a page is closed or a worker ends, the browser closes its
 * files only a moment later, and on a busy machine seconds later.
 */
const LOCKED_MS_MAX = 10_000;
const LOCKED_AGAIN_MS = 20;

/**
 * @param {FileSystemFileHandle} file
 * @throws {DOMException} see `isBusy`
 */
export function openFile(file) {
  return whenUnlocked(() => file.createSyncAccessHandle());
}

/**
 * Repeats a call while it fails because a file is open elsewhere.
 *
 * @template T
 * @param {() => Promise<T>} call
 */
export async function whenUnlocked(call) {
  const until = performance.now() + LOCKED_MS_MAX;
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (!isBusy(error) || performance.now() > until) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, LOCKED_AGAIN_MS));
  }
}

/** Returns whether an error means that a file is open elsewhere. The second name is Safari's. @param {unknown} error */
export function isBusy(error) {
  return error instanceof DOMException && ["NoModificationAllowedError", "InvalidStateError"].includes(error.name);
}
