// The entry `proglog/react/hooks`: hooks that open a replica or the device, and close it on unmount. This is a separate
// entry because it imports React, which `proglog/react` does not.

import { Device, Replica } from "proglog/replica";
import { useEffect, useMemo, useState, useSyncExternalStore } from "react";

import { createStore } from "./react.js";

/** @type {import("proglog/replica").Status} */
const OPENING = { state: "offline", pending: 0, error: undefined };
/** @type {import("proglog/replica").DeviceStatus} */
const COUNTING = { pending: 0, refused: 0, error: undefined };

/**
 * Opens a replica. Reopens it when the URL or any non-function option changes.
 *
 * @template [T=any]
 * @param {string | URL} url
 * @param {import("proglog/replica").Options<T>} [options]
 * @returns {{ replica: Replica<T> | undefined, status: import("proglog/replica").Status }} if opening fails,
 *   `status.error` says why
 */
export function useReplica(url, options = {}) {
  const [replica, status] = useOpened((options) => Replica.open(url, options), `${url}`, options, OPENING);
  return { replica, status };
}

/**
 * Opens the device, like `useReplica`.
 *
 * @param {import("proglog/replica").DeviceOptions} [options]
 * @returns {{ device: Device | undefined, status: import("proglog/replica").DeviceStatus }}
 */
export function useDevice(options = {}) {
  const [device, status] = useOpened((options) => Device.open(options), "", options, COUNTING);
  return { device, status };
}

/**
 * Returns the state that `replica.watch` computes. Changes to the other arguments take effect only when `replica` changes.
 *
 * @template T, State
 * @param {Replica<T> | undefined} replica
 * @param {(state: State, entry: import("proglog/replica").Entry<T>) => State} reduce
 * @param {State} initial
 * @param {{ fromSummary?: (bytes: Uint8Array) => State, copy?: (state: State) => State }} [options]
 * @returns {import("./react.js").Snapshot<State>}
 */
export function useWatch(replica, reduce, initial, options) {
  const store = useMemo(() => createStore(replica ?? new Promise(() => {}), reduce, initial, options), [replica]);
  return useSyncExternalStore(store.subscribe, store.getSnapshot, store.getServerSnapshot);
}

/**
 * @template {object} Options
 * @template {object} Status
 * @template {{ status: Status, onStatus: (listener: () => void) => unknown, close: () => Promise<void> }} Opened
 * @param {(options: Options) => Promise<Opened>} open
 * @param {string} url
 * @param {Options} options
 * @param {Status} first the status to return while opening
 * @returns {[Opened | undefined, Status]}
 */
function useOpened(open, url, options, first) {
  const key = JSON.stringify([url, options], (_, value) => (typeof value === "function" ? "function" : value));
  // Keep the options per key: a closed replica may still request a token, which must match its own URL and user.
  const latest = useMemo(() => ({ options }), [key]);
  const [shown, show] = useState(/** @type {{ latest: object, opened?: Opened, status: Status } | undefined} */ (undefined));
  useEffect(() => void (latest.options = options));
  useEffect(() => {
    let isMounted = true;
    const opening = open(withLatestFunctions(latest));
    const follow = (/** @type {Opened} */ opened) => {
      const update = () => isMounted && show({ latest, opened, status: opened.status });
      opened.onStatus(update);
      update();
    };
    opening.then(follow).catch((error) => isMounted && show({ latest, status: { ...first, error } }));
    return () => {
      isMounted = false;
      show(undefined);
      opening.then((opened) => opened.close(), () => {});
    };
  }, [latest]);
  return shown?.latest === latest ? [shown.opened, shown.status] : [undefined, first];
}

/**
 * Wraps each function option so that it calls the function from the latest render.
 *
 * @template {object} Options
 * @param {{ options: Options }} latest
 * @returns {Options}
 */
function withLatestFunctions(latest) {
  const entries = Object.entries(latest.options).map(([name, value]) => {
    if (typeof value !== "function") return [name, value];
    const call = (/** @type {unknown[]} */ ...args) => /** @type {any} */ (latest.options)[name](...args);
    // Preserve `length`, because the replica checks how many parameters `rebase` declares.
    return [name, Object.defineProperty(call, "length", { value: value.length })];
  });
  return Object.fromEntries(entries);
}
