// Parses and builds addresses such as `#/streams/shop/orders?record=7`. They hold the state that a reload restores.

/** @typedef {{ view: string, name: string, query: URLSearchParams }} Address `name` is a stream name, or empty */

/** @returns {Address} */
export function currentAddress() {
  const [, view = "", name = "", query = ""] = location.hash.match(/^#\/([^/?]*)\/?([^?]*)\??(.*)$/) ?? [];
  // Released versions link to the offline list as `#/`.
  return { view: location.hash === "#/" ? "demo" : view, name: unescaped(name), query: new URLSearchParams(query) };
}

/**
 * @param {string} view
 * @param {string} [name]
 * @param {Record<string, string>} [parameters] empty ones are left out
 */
export function hrefOf(view, name = "", parameters = {}) {
  const query = `${new URLSearchParams(Object.entries(parameters).filter(([, value]) => value))}`;
  return `#/${view}${name && `/${escaped(name)}`}${query && `?${query}`}`;
}

/** Changes parameters of the current address, without a new entry in the history. @param {Record<string, string>} parameters */
export function amendAddress(parameters) {
  const { view, name, query } = currentAddress();
  history.replaceState(null, "", hrefOf(view, name, { ...Object.fromEntries(query), ...parameters }));
}

/** Percent-encodes a stream name, except for its slashes. @param {string} name */
export function escaped(name) {
  return name.split("/").map(encodeURIComponent).join("/");
}

/** @param {string} name */
function unescaped(name) {
  try {
    return decodeURIComponent(name);
  } catch {
    // A hand-typed address may have a `%` that does not start a valid escape.
    return name;
  }
}
