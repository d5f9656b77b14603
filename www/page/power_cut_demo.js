// "Pull the plug": kills the worker that has the files open while it appends records. Then compares what the next
// worker finds with what was acknowledged.

import { describeIn, find } from "./dom.js";
import { count, counted, duration, reason, size } from "./text.js";
import { withTrialLog } from "./trial_log.js";

/** @typedef {import("proglog").Log} Log */

/** The worker is killed a random time in this range after the first acknowledgement. */
const SENT_MS_MIN = 100;
const SENT_MS_MAX = 400;
const SENT_AT_ONCE = 8;
const READ_BYTES = 1 << 20;

/** @typedef {import("../src/report.js").Report} Report */

export class PowerCutDemo {
  #section;

  /** @param {HTMLElement} section */
  constructor(section) {
    this.#section = section;
    const button = /** @type {HTMLButtonElement} */ (find(section, "button"));
    button.addEventListener("click", async () => {
      button.disabled = true;
      this.#say("Appending …");
      find(section, ".report").replaceChildren();
      try {
        await withTrialLog((log, kill) => this.#pull(log, kill));
      } catch (error) {
        this.#say(reason(error), true);
      }
      button.disabled = false;
      button.focus();
    });
  }

  /**
   * @param {Log} log
   * @param {() => void} kill
   */
  async #pull(log, kill) {
    const before = log.nextOffset;
    const run = Date.now().toString(36);
    /** The acknowledged values, by offset. @type {Map<bigint, string>} */
    const acknowledged = new Map();
    let isSending = true;
    let sent = 0;
    let onAcknowledged = () => {};
    const first = new Promise((resolve) => (onAcknowledged = () => resolve(undefined)));
    const send = async () => {
      while (isSending) {
        const value = `record ${++sent} of ${run}, appended while the plug is pulled ${"·".repeat(sent % 40)}`;
        try {
          acknowledged.set(await log.append(value), value);
          onAcknowledged();
        } catch (error) {
          if (isSending) throw error;
        }
      }
    };
    const sending = Promise.all(Array.from({ length: SENT_AT_ONCE }, send));
    // Race the delay against the appends, so that a failed append is reported at once.
    const ms = SENT_MS_MIN + Math.random() * (SENT_MS_MAX - SENT_MS_MIN);
    await Promise.race([sending, first.then(() => pause(ms))]);
    isSending = false;
    const killed = performance.now();
    kill();
    const acknowledgedBefore = acknowledged.size;
    // `recoveryReport` resolves once a new worker has opened the files. Unanswered appends are then retried, or fail
    // because their outcome is unknown.
    const [report] = await Promise.all([log.recoveryReport(), sending]);
    const openMs = performance.now() - killed;
    await this.#tell(log, report, { acknowledged, acknowledgedBefore, before, sent, run, openMs });
  }

  /**
   * @param {Log} log
   * @param {Report} report
   * @param {{ acknowledged: Map<bigint, string>, acknowledgedBefore: number, before: bigint, sent: number, run: string,
   *   openMs: number }} pulled
   */
  async #tell(log, { segments }, { acknowledged, acknowledgedBefore, before, sent, run, openMs }) {
    const { lost, doubled, there } = await this.#compare(log, acknowledged, before, run);
    const [scanned] = segments;
    const torn = segments.find(({ tornTail }) => tornTail)?.tornTail;
    describeIn(find(this.#section, ".report"), [
      ["Sent", counted(sent, "record")],
      ["Acknowledged", `${count(acknowledgedBefore)} before the kill, ${count(acknowledged.size - acknowledgedBefore)} after it`],
      ["Found afterwards", count(there)],
      ["Open again after", duration(openMs)],
      ["Scanned", scanned ? `${scanned.base}.store, ${counted(scanned.records, "record")}; its index was ${scanned.index.replaceAll("_", " ")}` : "nothing: the index confirms all records"],
      ["Torn tail", torn ? `${size(torn.bytes)} cut off` : "none"],
      ["Damage", count(segments.reduce((sum, { damage }) => sum + damage.length, 0))],
    ]);
    if (lost + doubled > 0) {
      this.#say(`${counted(lost, "acknowledged record")} lost, ${count(doubled)} duplicated. This is a bug in proglog.`, true);
      return;
    }
    const more = there - acknowledged.size;
    const beyond = more > 0 ? ` Another ${counted(more, "record")} ${more === 1 ? "was" : "were"} written but not acknowledged.` : "";
    this.#say(`Every acknowledged record is in the log exactly once.${beyond}`);
  }

  /**
   * Counts the records of this run: those in the log, the duplicates, and the acknowledged ones that are lost.
   *
   * @param {Log} log
   * @param {Map<bigint, string>} acknowledged
   * @param {bigint} from
   * @param {string} run
   */
  async #compare(log, acknowledged, from, run) {
    const missing = new Map(acknowledged);
    const seen = new Set();
    let there = 0;
    const { nextOffset } = log;
    while (from < nextOffset) {
      const records = await log.readBatch(from, READ_BYTES);
      for (const { offset, value } of records) {
        const text = new TextDecoder().decode(value);
        if (!text.includes(` of ${run}, `)) continue;
        there += 1;
        seen.add(text);
        if (text === missing.get(offset)) missing.delete(offset);
      }
      const last = records.at(-1);
      if (!last) break;
      from = last.offset + 1n;
    }
    return { lost: missing.size, doubled: there - seen.size, there };
  }

  /**
   * @param {string} message
   * @param {boolean} [isFailure]
   */
  #say(message, isFailure = false) {
    const status = find(this.#section, ".status");
    status.classList.toggle("failed", isFailure);
    status.textContent = message;
  }
}

/** @param {number} ms */
function pause(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
