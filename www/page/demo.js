// The view "Offline list": two devices edit one list through a stream. Writes nothing to the server until it is started.

import { Device } from "./demo_device.js";
import { DemoRecords } from "./demo_records.js";
import { TTL_SECONDS, newStreamName } from "./demo_streams.js";
import { control, copyOf, find } from "./dom.js";
import { ServerError, pathOf, request } from "./server.js";
import { session } from "./session.js";
import { Status } from "./status.js";
import { Stored } from "./stored.js";
import { reason } from "./text.js";

/** @typedef {{ stream: string, offline: string[] }} Started the demo's stream, and the devices whose network is off */

const NO_FILES =
  "The devices keep their copies in the browser’s file system (OPFS), which this window does not offer. " +
  "Open the page over HTTPS or on localhost, in a window that is not private, in a current Chrome, Firefox or Safari.";

/** Stored in localStorage, so that all tabs show the same demo. @type {Stored<Started>} */
const stored = new Stored("localStorage", "demo");
/** Settles when the latest step is done. Steps run one at a time, even across leaving and reopening the view. */
let steps = Promise.resolve();

class Demo {
  root = copyOf("demo");
  #laptop = new Device("Laptop");
  #devices = [this.#laptop, new Device("Phone")];
  #records = new DemoRecords(find(this.root, ".hub"));
  #status = new Status(find(this.root, ".pitch .status"));
  /** Undefined until the devices run. @type {Started | undefined} */
  #started;
  /** @type {AbortController | undefined} */
  #following;

  /** @param {AbortSignal} signal */
  constructor(signal) {
    find(this.root, ".hub").before(...this.#devices.map(({ root }) => root));
    for (const device of this.#devices) {
      device.onConfirmed = (offsets) => this.#records.credit(device.name, offsets);
      device.onSwitch = (isOnline) => this.#switch(device, isOnline);
    }
    const [start, reset] = [control(this.root, "start"), control(this.root, "reset")];
    start.addEventListener("click", () => this.#step(() => this.#start()));
    reset.addEventListener("click", () => this.#step(() => this.#reset()));
    addEventListener("storage", ({ key }) => key === stored.key && this.#step(() => this.#resume()), { signal });
    signal.addEventListener("abort", () => this.#step(() => this.#close()));
    this.#drawButtons();
    this.#step(() => this.#resume());
  }

  /** @param {() => Promise<void>} step */
  #step(step) {
    steps = steps.then(async () => {
      this.#status.say("");
      try {
        await step();
      } catch (error) {
        this.#status.say(/** @type {{ kind?: string }} */ (error).kind === "Unsupported" ? NO_FILES : reason(error), true);
      }
      this.#drawButtons();
    });
  }

  async #start() {
    if (this.#started || stored.get()) return this.#resume();
    const stream = newStreamName("demo/");
    if (!navigator.storage?.getDirectory) throw new Error(NO_FILES);
    try {
      // Open the devices first, so that no stream is created if the browser cannot store replicas.
      await this.#open(stream);
      await create(stream);
      await this.#laptop.addFirstItems();
    } catch (error) {
      await this.#close();
      await Promise.allSettled(this.#devices.map((it) => it.remove(stream)));
      throw error;
    }
    stored.set({ stream, offline: [] });
    this.#run({ stream, offline: [] });
  }

  /** Restores the demo from localStorage, after a reload or a change by another tab. */
  async #resume() {
    const started = stored.get();
    if (!started || started.stream !== this.#started?.stream) {
      await this.#close();
      if (started) await this.#open(started.stream);
    }
    if (started) this.#run(started);
  }

  async #reset() {
    const stream = (this.#started ?? stored.get())?.stream;
    await this.#close();
    stored.set(undefined);
    if (!stream) return;
    await Promise.all(this.#devices.map((it) => it.remove(stream)));
    // Deleting needs the admin right. Without it, the stream stays until it expires.
    if (!session.allows("admin", stream)) return;
    await request(pathOf("stream", stream), { method: "DELETE" }).catch((error) => {
      if (!(error instanceof ServerError && [404, 410].includes(error.status))) throw error;
    });
  }

  /** @param {string} stream */
  async #open(stream) {
    // Wait for both devices, so that neither is still opening after a failure.
    for (const opened of await Promise.allSettled(this.#devices.map((it) => it.open(stream)))) {
      if (opened.status === "fulfilled") continue;
      await this.#close();
      throw opened.reason;
    }
  }

  /** @param {Started} started */
  #run(started) {
    if (!this.#started) this.#records.follow(started.stream, (this.#following = new AbortController()).signal);
    this.#started = started;
    for (const device of this.#devices) device.run(!started.offline.includes(device.name));
  }

  async #close() {
    this.#started = undefined;
    this.#following?.abort();
    // Ignore errors: closing may fail if another tab has removed the replica.
    await Promise.allSettled(this.#devices.map((it) => it.close()));
  }

  /**
   * @param {Device} device
   * @param {boolean} isOnline
   */
  #switch({ name }, isOnline) {
    if (!this.#started) return;
    const others = this.#started.offline.filter((it) => it !== name);
    this.#run({ ...this.#started, offline: isOnline ? others : [...others, name] });
    stored.set(this.#started);
  }

  #drawButtons() {
    const isStarted = (this.#started ?? stored.get()) !== undefined;
    const [start, reset] = [control(this.root, "start"), control(this.root, "reset")];
    const hadFocus = document.activeElement === (isStarted ? start : reset);
    this.root.classList.toggle("started", isStarted);
    [start.hidden, reset.hidden] = [isStarted, !isStarted];
    if (hadFocus) (isStarted ? control(this.#laptop.root, "network") : start).focus();
  }
}

/** Creates the demo's stream, with compaction by key if the engine supports it. @param {string} stream */
async function create(stream) {
  const headers = { "content-type": "application/json", "stream-ttl": `${TTL_SECONDS}` };
  try {
    await request(pathOf("stream", stream), { method: "PUT", headers: { ...headers, "stream-compact": "key" } });
  } catch (error) {
    if (!(error instanceof ServerError && error.status === 501)) throw error;
    await request(pathOf("stream", stream), { method: "PUT", headers });
  }
}

/** @type {import("./main.js").OpenView} */
export function open(parent, signal) {
  parent.append(new Demo(signal).root);
  return () => {};
}
