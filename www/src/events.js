// Parses server-sent events.

/**
 * Returns a function that takes the bytes of server-sent events, calls `hear` with each event's JSON, and returns whether
 * a line is incomplete.
 *
 * @param {(event: any) => void} hear
 */
export function eventReader(hear) {
  const decoder = new TextDecoder();
  let rest = "";
  return (/** @type {Uint8Array} */ bytes) => {
    const lines = decoder.decode(bytes, { stream: true }).split("\n");
    lines[0] = rest + lines[0];
    rest = lines.pop() ?? "";
    for (const line of lines) if (line.startsWith("data:")) hear(JSON.parse(line.slice(5)));
    return rest !== "";
  };
}
