// The view "The log": this browser's log and the server's log side by side, and the bytes of their records.

import { decodeFrame } from "../frame.js";
import { BrowserLog } from "./browser.js";
import { NoRecord, browserCalls, serverCalls } from "./calls.js";
import { Controls } from "./controls.js";
import { control, copyOf, find, pause } from "./dom.js";
import { Dump, ENTRY_BYTES } from "./dump.js";
import { HAS_SERVER, front } from "./front.js";
import { Host } from "./hosts.js";
import { Latency } from "./latency.js";
import { Panel } from "./panel.js";
import { Picture } from "./picture.js";
import { PowerCutDemo } from "./power_cut_demo.js";
import { readRecord } from "./record_search.js";
import { SERVER_URL, Server, appendBody } from "./server.js";
import { session } from "./session.js";
import { Shipping } from "./shipping.js";
import { Status } from "./status.js";
import { Storage } from "./storage.js";
import { nameText, offsetOf, reason } from "./text.js";
import { withTrialLog } from "./trial_log.js";

/** @typedef {import("../frame.js").LogRecord} LogRecord */

const OPEN_AGAIN_MS = 1000;
const WHERE_OPEN = { leader: "files open in this tab", follower: "files open in another tab" };

// The view is made once, and keeps its log open and shipping while another view is shown.
const root = copyOf("disk");
const section = (/** @type {string} */ name) => find(root, `section.${name}`);
const browserLog = new BrowserLog();
const server = new Server();

const browser = new Panel(find(front, "[data-host=browser]"), {
  title: "This browser",
  readBatch: (from, bytesMax, options) => browserLog.readBatch(from, bytesMax, options),
  offsets: () => browserLog.offsets(),
  whereOpen: () => browserLog.role && WHERE_OPEN[browserLog.role],
  onChoose: (record) => void choose(record.offset),
  onChange(offsets) {
    browserHost.update(offsets);
    if (chosen !== undefined && (chosen < offsets.lowestOffset || chosen >= offsets.nextOffset)) forget();
    else void picture.update();
    void shipping.update();
    void storage.show();
  },
});

const remote = new Panel(find(front, "[data-host=server]"), {
  title: "The server",
  readBatch: (from, bytesMax, options) => server.readBatch(from, bytesMax, options),
  offsets: () => server.offsets(),
  onChoose: chooseOfServerLog,
  onChange(offsets) {
    serverHost.update(offsets);
    if (chosenOfServer !== undefined && chosenOfServer < offsets.lowestOffset) forget();
  },
});

const browserHost = new Host("browser", () => opening.then(() => browserCalls(browserLog)));
const serverHost = new Host("server", async () => serverCalls(server));
const hosts = HAS_SERVER ? [browserHost, serverHost] : [browserHost];
const controls = new Controls(find(front, ".controls"), hosts);
const picture = new Picture(find(front, ".picture"), browserLog);
const note = new Status(find(front, ".picture .status"));
const dump = new Dump(section("bytes"));
const shipping = new Shipping(section("shipping"), browserLog);
const storage = new Storage(section("kept"), browserLog, {
  onDelete: () => shipping.stop("Shipping stopped, because you asked to delete the log."),
  onReopened(isDeleted) {
    if (isDeleted) shipping.forget();
    forget();
    note.say("");
    browserHost.clear();
    browserHost.showLast();
    browser.follow();
  },
});
new Latency(section("latency"), withTrialLog);
new PowerCutDemo(section("plug"));

browserHost.onRecord = ({ offset }, action) => {
  note.say("");
  if (action === "read") browser.reveal(offset);
  void choose(offset);
};
browserHost.onError = (error) => {
  if (error instanceof NoRecord && chosen !== undefined) forget();
};
serverHost.onError = () => remote.showCommand("");
serverHost.onRecord = (record, action) => {
  const { offset, value, key = new Uint8Array() } = record;
  if (action === "read") remote.reveal(offset);
  remote.showCommand(action === "read" ? `curl '${SERVER_URL}?offset=${offset}'` : `curl ${SERVER_URL} -d '${appendBody(value, key)}'`);
  if (controls.target === "server") chooseOfServerLog(record);
};
control(front, "remove").addEventListener("click", () => {
  removing = removing.then(() => note.tell(removeOldestSegment));
});
picture.onChoose = (offset) => browserHost.show(choose(offset, true));
picture.onPoint = (offset) => {
  const shown = offset ?? chosen;
  if (shown !== undefined) void showBytes(shown);
};

/** The offset of the chosen record, if it is in this browser's log. @type {bigint | undefined} */
let chosen;
/** The offset of the chosen record, if it is in the server's log at `/`. @type {bigint | undefined} */
let chosenOfServer;
/** Counts the requests to show a record. A result that arrives after a newer request is ignored. */
let shows = 0;
/** The latest attempt to open this browser's log. */
let opening = Promise.resolve();
/** The latest removal. Each waits for the one before, so that it finds the next segment. */
let removing = Promise.resolve();

async function removeOldestSegment() {
  await opening;
  const { base, next } = await browserLog.removeOldestSegment();
  return `Deleted ${base}.index and ${base}.store, with the records below offset ${next}.`;
}

/**
 * Selects a record of this browser's log, and shows it in the list, the picture and the dump.
 *
 * @param {bigint} offset
 * @param {boolean} [isNear] whether to select the nearest record if `offset` is out of range
 * @returns {Promise<bigint | undefined>} the selected offset, if any
 */
async function choose(offset, isNear = false) {
  // The log has no offsets while it is being deleted.
  const offsets = await browserLog.offsets().catch(() => undefined);
  if (!offsets) return;
  const { lowestOffset, nextOffset } = offsets;
  if (isNear && offset >= nextOffset) offset = nextOffset - 1n;
  if (isNear && offset < lowestOffset) offset = lowestOffset;
  // The record was removed but is still in the list. Keep showing and marking the previous one.
  if (offset < lowestOffset) browser.mark(chosen);
  if (offset < lowestOffset || offset >= nextOffset) return;
  [chosen, chosenOfServer] = [offset, undefined];
  browser.mark(offset);
  remote.mark(undefined);
  await Promise.all([showBytes(offset), picture.show(offset)]);
  return offset;
}

/**
 * Shows the bytes of a record that is on the server.
 *
 * @param {string} log the title of the record's log
 * @param {LogRecord} record
 */
function chooseOfServer(log, record) {
  forget();
  dump.show(log, record);
}

/** @param {LogRecord} record a record of the server's log at `/` */
function chooseOfServerLog(record) {
  chooseOfServer("The server", record);
  chosenOfServer = record.offset;
  remote.mark(record.offset);
}

function forget() {
  shows++;
  chosen = chosenOfServer = undefined;
  browser.mark(undefined);
  remote.mark(undefined);
  void picture.show(undefined);
  dump.clear();
}

/**
 * Shows a record's bytes as they are in the files.
 *
 * @param {bigint} offset
 */
async function showBytes(offset) {
  const show = ++shows;
  try {
    const record = await browserLog.read(offset);
    if (!record) return;
    const { segment, position } = await browserLog.locate(record.offset);
    const at = Number(record.offset - segment) * ENTRY_BYTES;
    const [frame, entry] = await Promise.all([
      browserLog.readFile(`${segment}.store`, Number(position), record.frame.length),
      browserLog.readFile(`${segment}.index`, at, ENTRY_BYTES),
    ]);
    // A record that is not synced may be missing from the store. The store then ends before it, or has zeros in its
    // place.
    const isThere = frame.length === record.frame.length && frame.some((byte) => byte !== 0);
    const onDisk = isThere ? decodeFrame(frame) : record;
    if (show === shows) dump.show("This browser", onDisk, { segment, position, entry, isWritten: isThere });
  } catch {
    // The record was removed, or the log closed, during the read. Other parts of the page report that.
  }
}

async function openBrowserLog() {
  for (let isOpen = false; !isOpen; ) {
    try {
      await (opening = browserLog.open());
      browser.follow();
      isOpen = true;
    } catch (error) {
      browser.showState("failed", reason(error));
      // Retry later: an unresponsive tab may hold the files, and the user may close it.
      await pause(OPEN_AGAIN_MS);
    }
  }
  // Initially select the last record, by asking for the one nearest to a huge offset.
  if (shows === 0) await choose(2n ** 64n, true);
}

/**
 * Shows the bytes of a stream's record.
 *
 * @param {string} name
 * @param {bigint} offset
 * @param {AbortSignal} signal
 */
async function chooseOfStream(name, offset, signal) {
  const show = ++shows;
  try {
    const record = await readRecord(name, offset, signal);
    if (show !== shows) return;
    chooseOfServer(nameText(name), record);
  } catch (error) {
    if (show !== shows || signal.aborted) return;
    forget();
    find(section("bytes"), ".about").textContent = reason(error);
  }
  section("bytes").scrollIntoView();
}

void openBrowserLog();

/** @type {import("./main.js").OpenView} */
export function open(parent, signal) {
  parent.append(root);
  for (const button of front.querySelectorAll("button")) button.disabled = false;
  for (const host of hosts) host.showLast();
  if (!HAS_SERVER) return () => {};
  void shipping.checkStream();
  if (session.allows("read", "/")) remote.follow();
  else remote.showState("failed", "This token may not read the log at /; log in with one that may.");
  signal.addEventListener("abort", () => {
    // Forget the results, because the next login may lack the right to read them.
    for (const host of hosts) host.clear();
    if (chosen === undefined) forget();
    controls.clear();
    remote.stop();
  });
  return ({ name, query }) => {
    const offset = offsetOf(query.get("record") ?? "");
    if (name && offset !== undefined) void chooseOfStream(name, offset, signal);
  };
}
