// Notes that work offline. One stream has the list of notes, and each note is a Yjs document in a stream of its own.
//
// In www/, after `npm ci && npm run build`. Add `?server=URL` to the page's address for another server.
//
//     proglog serve --dir notes-data --allow-origin http://localhost:5173 &
//     npx vite examples/notes

import { useDevice, useReplica, useWatch } from "proglog/react/hooks";
import type { Entry } from "proglog/replica";
import { ProglogProvider } from "proglog/yjs";
import { StrictMode, useEffect, useState } from "react";
import { createRoot } from "react-dom/client";
import * as Y from "yjs";

const SERVER = new URLSearchParams(location.search).get("server") ?? "http://127.0.0.1:8080/";
const NOTES = new URL("v1/stream/notes", SERVER).href;
/** Uses memory only if the browser stores no files. With a login, add `user` and `token`: see ../../docs/replicas.md. */
const ACCESS = { memory: true };

type Titles = Map<string, string>;

/** A record's key is the id of a note, and its value is the title. */
function reduce(titles: Titles, { key = "", value }: Entry<string>): Titles {
  if (value === undefined) titles.delete(key);
  else titles.set(key, value);
  return titles;
}

function App() {
  const { replica: list, status } = useReplica<string>(`${NOTES}/list`, { ...ACCESS, create: { compact: true }, resend: true });
  const { state: titles } = useWatch(list, reduce, new Map(), { copy: (titles) => new Map(titles) });
  const [id, select] = useState("");
  if (!list) return <p>{status.error?.message ?? "Opening…"}</p>;
  const add = () => {
    const key = crypto.randomUUID();
    void list.append("New note", { key });
    select(key);
  };
  return (
    <main>
      <button onClick={add}>Add a note</button> <Unsent />
      <ul>
        {[...titles].map(([key, title]) => (
          <li key={key}><button aria-current={key === id} onClick={() => select(key)}>{title || "Untitled"}</button></li>
        ))}
      </ul>
      {titles.has(id) && (
        <section key={id}>
          <input aria-label="Title" value={titles.get(id)} onChange={({ target }) => list.append(target.value, { key: id })} />
          <Note url={`${NOTES}/${id}`} />
        </section>
      )}
    </main>
  );
}

/** The device sends the changes of closed notes too, also those of earlier visits. */
function Unsent() {
  const { device, status } = useDevice(ACCESS);
  const text = status.pending > 0 ? `${status.pending} unsent` : "All sent";
  return device && <span role="status" title={status.error?.message}>{text}{status.isInMemory && ", not stored here"}</span>;
}

function Note({ url }: { url: string }) {
  const [text, setText] = useState<Y.Text>();
  const [value, setValue] = useState("");
  useEffect(() => {
    const doc = new Y.Doc();
    const provider = new ProglogProvider(url, doc, { ...ACCESS, presence: false });
    doc.on("update", () => setValue(doc.getText().toString()));
    doc.on("load", () => setText(doc.getText()));
    provider.on("error", console.error);
    // Destroying the document also destroys the provider, which stores and sends the last changes.
    return () => doc.destroy();
  }, [url]);
  return text && <textarea aria-label="Text" value={value} onChange={({ target }) => edit(text, target.value)} />;
}

/** Replaces the part of the text that differs. An editor's binding, such as that of Tiptap, also keeps the cursor in place. */
function edit(text: Y.Text, value: string) {
  const [before, after] = [[...text.toString()], [...value]];
  let [start, end] = [0, 0];
  while (start < before.length && before[start] === after[start]) start++;
  while (start + end < Math.min(before.length, after.length) && before.at(-1 - end) === after.at(-1 - end)) end++;
  const at = before.slice(0, start).join("").length;
  text.doc?.transact(() => {
    text.delete(at, before.slice(start, before.length - end).join("").length);
    text.insert(at, after.slice(start, after.length - end).join(""));
  });
}

createRoot(document.getElementById("app")!).render(<StrictMode><App /></StrictMode>);
