// The view "Streams": the list of streams, above the plots of the server or beside the chosen stream.

import { copyOf, find } from "./dom.js";
import { showMetrics } from "./plots.js";
import { Stream } from "./stream.js";
import { StreamList } from "./stream_list.js";

/** @type {import("./main.js").OpenView} */
export function open(parent, signal) {
  const root = copyOf("streams");
  parent.append(root);
  const list = new StreamList(find(root, ".names"), signal);
  void showMetrics(find(root, ".server"), signal);
  /** @type {Stream | undefined} */
  let stream;
  let isFirst = true;
  signal.addEventListener("abort", () => stream?.stop());
  return ({ name, query }) => {
    root.classList.toggle("has-stream", name !== "");
    list.show(query, name);
    if (name !== (stream?.name ?? "")) {
      stream?.stop();
      stream = name ? new Stream(name, list) : undefined;
      find(root, ".chosen-stream").replaceChildren(...(stream ? [stream.root] : []));
      // Move the focus to the user's choice. On a narrow screen, the stream replaces the list.
      if (!isFirst) (stream ?? list).focus();
    }
    stream?.show(query);
    isFirst = false;
  };
}
