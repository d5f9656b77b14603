// The entry `proglog/react`: a replica as a store for React's `useSyncExternalStore`. It does not import React.

/** @typedef {import("proglog/replica").Replica} Replica */
/** @typedef {import("proglog/replica").Entry} Entry */

/**
 * @template State
 * @typedef {object} Snapshot keeps its identity until a property changes
 * @property {State} state
 * @property {Replica["status"]} status has the error if the replica could not be opened
 * @property {boolean} isLoaded whether `state` includes the locally stored records
 */

/**
 * @template State
 * @typedef {object} Store
 * @property {(onChange: () => void) => () => void} subscribe
 * @property {() => Snapshot<State>} getSnapshot
 * @property {() => Snapshot<State>} getServerSnapshot the initial state, for rendering on a server and for hydration
 */

/**
 * Returns a store of the state that `replica.watch` computes. It watches the replica while it has subscribers.
 *
 * @template State
 * @param {Replica | Promise<Replica>} replica
 * @param {(state: State, entry: Entry) => State} reduce must not change the state that it gets, unless `copy` is given
 * @param {State} initial
 * @param {{ fromSummary?: (bytes: Uint8Array) => State, copy?: (state: State) => State }} [options] as for `watch`
 * @returns {Store<State>}
 */
export function createStore(replica, reduce, initial, options = {}) {
  /** @type {Snapshot<State>} */
  const first = { state: initial, status: { state: "offline", pending: 0, error: undefined }, isLoaded: false };
  let snapshot = first;
  /** @type {Set<() => void>} */
  const listeners = new Set();
  /** The functions that stop the present watch. @type {(() => void)[] | undefined} */
  let stops;

  /** @param {Partial<Snapshot<State>>} changes */
  function update(changes) {
    const next = { ...snapshot, ...changes };
    if (Object.is(next.state, snapshot.state) && next.status === snapshot.status && next.isLoaded === snapshot.isLoaded) return;
    snapshot = next;
    for (const listener of [...listeners]) listener();
  }

  /** @param {(() => void)[]} own */
  async function watch(own) {
    const opened = await replica;
    if (stops !== own) return;
    own.push(opened.onStatus(() => update({ status: opened.status })));
    own.push(opened.watch(reduce, initial, (state) => update({ state, status: opened.status, isLoaded: true }), options));
    // If another watch has failed to read the summary, this one will neither render nor change the status.
    if (opened.status.error) update({ status: opened.status });
    // `watch` may have triggered a render that unmounted the last subscriber.
    if (stops !== own) for (const stop of own) stop();
  }

  // Catch a failure to open here: without a subscriber it would be an unhandled rejection.
  const fail = (/** @type {any} */ error) => update({ status: { ...first.status, error } });
  Promise.resolve(replica).catch(fail);

  return {
    subscribe(onChange) {
      const listener = () => onChange();
      listeners.add(listener);
      if (!stops) watch((stops = [])).catch(fail);
      return () => {
        listeners.delete(listener);
        if (listeners.size > 0) return;
        for (const stop of stops ?? []) stop();
        stops = undefined;
      };
    },
    getSnapshot: () => snapshot,
    getServerSnapshot: () => first,
  };
}
