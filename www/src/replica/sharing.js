// Decides whether a session's replica is in the shared log, and stores it there until it needs its own files.
//
// To move, a replica opens its own files, fills them from its image, saves its state, and only then leaves the shared
// log. After a crash in between, the same steps run again; see `Copy.loadFrom`.

import { imagesIn } from "./image.js";
import { NO_BYTES } from "./records.js";
import { SHARED_BYTES_MAX, SharedCopy } from "./shared_copy.js";

/** A replica that changes more often in one session gets its own files, because each change rewrites its whole image. */
const WRITES_MAX = 32;

export class Sharing {
  #session;
  #log;
  /** The encoded image, until the replica's own files have its contents. @type {import("./records.js").Bytes | undefined} */
  #bytes;
  /** Set while the session's copy is in memory. @type {SharedCopy | undefined} */
  #memory;
  /** The epoch of the last image. A new one means that records were removed. */
  #epoch = 0;
  #writes = 0;
  #needsFiles = false;
  /** Whether a replica that is nowhere yet begins in the shared log. */
  mayBegin = false;
  /** Undefined until `locate` has finished. @type {boolean | undefined} */
  isShared;

  /** @param {import("./session.js").Session} session @param {import("./shared_log.js").SharedLog} log */
  constructor(session, log) {
    this.#session = session;
    this.#log = log;
  }

  /** Whether the copy is in memory, and waits for its own files. */
  get isMoving() {
    return !this.isShared && this.#memory !== undefined;
  }

  get hasImage() {
    return this.#bytes !== undefined;
  }

  /** @param {() => Promise<boolean>} hasFiles */
  async locate(hasFiles) {
    const [log, { name }] = [this.#log, this.#session];
    // A failure of the shared log must not block a replica that has its own files.
    await log.load().catch(async (error) => (await hasFiles()) || Promise.reject(error));
    const isThere = log.get(name) !== undefined;
    if (isThere) this.#bytes = (await log.use(() => log.read(name))) ?? NO_BYTES;
    const isShared = (isThere || this.mayBegin) && !(await hasFiles());
    if (isShared && !isThere && !this.#needsFiles) await log.admit([name]);
    this.isShared = isShared && !this.#needsFiles;
  }

  /** Loads the session's copy, from its own files unless it is shared. @param {import("./logs.js").Place[]} places @param {unknown} [failure] */
  load(places, failure) {
    const { copy, name } = this.#session;
    if (this.isShared) {
      this.#memory = new SharedCopy(copy, this.#bytes);
      this.#epoch = copy.state.epoch;
      return;
    }
    const [image] = imagesIn(this.#bytes ?? NO_BYTES);
    copy.load(places, failure, image);
    this.#bytes = this.#memory = undefined;
    this.#log.drop(name);
  }

  /** Stores the copy's changes, or begins a move. Call it in the task of the shared log that has changed the copy. */
  save() {
    if (!this.isShared || !this.#memory?.isChanged) return;
    const { name, url = "", copy: { bookmark, version, state } } = this.#session;
    const bytes = this.#memory.encode(url);
    if (bytes.length > SHARED_BYTES_MAX || this.#writes >= WRITES_MAX) return this.leave();
    this.#log.write([{ name, bytes, bookmark, version, erases: state.epoch !== this.#epoch }]);
    [this.#bytes, this.#epoch] = [bytes, state.epoch];
    this.#writes++;
  }

  /** Makes the session's next task open the replica's own files. */
  leave() {
    const { isUsable, url = "" } = this.#session;
    if (this.isShared && isUsable) this.#bytes = this.#memory?.encode(url);
    this.#needsFiles = true;
    this.isShared &&= false;
  }
}
