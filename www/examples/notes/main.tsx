// Notes that work offline. One stream has their titles, and each note is a Yjs document in a stream of its own.
//
// In www/, after `npm ci && npm run build`. Add `?server=URL` to the page's address for another server.
//
//     proglog serve --dir notes-data --allow-origin http://localhost:5173 &
//     npx vite examples/notes

import { useDevice, useReplica, useWatch } from "proglog/react/hooks";
import type { DeviceStatus, Entry } from "proglog/replica";
import { ProglogProvider } from "proglog/yjs";
import { StrictMode, useEffect, useState } from "react";
import { createRoot } from "react-dom/client";
import * as Y from "yjs";

import { useTexts } from "./search.js";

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
  const [{ id, isNew }, select] = useState({ id: "", isNew: false });
  // The device sends the changes of closed notes too, and downloads all notes, so that each one opens offline.
  const { device, status: progress } = useDevice({ ...ACCESS, keep: `${NOTES}/` });
  const [query, setQuery] = useState("");
  const texts = useTexts(device, query !== "");
  const found = [...titles].filter(([key, title]) => !query || `${title}\n${texts.get(`${NOTES}/${key}`) ?? ""}`.toLowerCase().includes(query.toLowerCase()));
  if (!list) return <p>{status.error?.message ?? "Opening…"}</p>;
  const add = () => {
    const key = crypto.randomUUID();
    void list.append("New note", { key });
    select({ id: key, isNew: true });
    setQuery("");
  };
  return (
    <main>
      <button onClick={add}>Add a note</button> {device && <Progress {...progress} />}
      <p><input type="search" aria-label="Search" placeholder="Search titles and text" value={query} onChange={({ target }) => setQuery(target.value)} /></p>
      {!list.isDownloaded && <p>Your earlier notes are not on this device yet.</p>}
      <ul>
        {found.map(([key, title]) => (
          <li key={key}><button aria-current={key === id} onClick={() => key !== id && select({ id: key, isNew: false })}>{title || "Untitled"}</button></li>
        ))}
      </ul>
      {titles.has(id) && (
        <section key={id}>
          <input aria-label="Title" value={titles.get(id)} onChange={({ target }) => list.append(target.value, { key: id })} />
          <Note url={`${NOTES}/${id}`} isNew={isNew} />
        </section>
      )}
    </main>
  );
}

function Progress({ pending, behind, error, isUpToDate, isInMemory }: DeviceStatus) {
  const problem = error?.kind === "Unavailable" ? "offline" : error?.message;
  const text = [pending > 0 ? `${pending} unsent` : "All sent", behind && `${behind} to download`, isInMemory && "not stored here", problem];
  return <span role="status" aria-busy={!isUpToDate && !error} title={error?.message}>{text.filter(Boolean).join(", ")}</span>;
}

function Note({ url, isNew }: { url: string; isNew: boolean }) {
  const [text, setText] = useState<Y.Text>();
  const [isDownloaded, setDownloaded] = useState(false);
  const [value, setValue] = useState("");
  useEffect(() => {
    const doc = new Y.Doc();
    const provider = new ProglogProvider(url, doc, { ...ACCESS, presence: false });
    doc.on("update", () => setValue(doc.getText().toString()));
    doc.on("load", () => {
      // A first change marks the note as written here, also after a reload.
      if (isNew) doc.getMap("about").set("createdMs", Date.now());
      setText(doc.getText());
    });
    provider.on("error", console.error);
    provider.whenLoaded.then((replica) => {
      const update = () => setDownloaded(replica.isDownloaded);
      replica.onStatus(update);
      update();
    }, console.error);
    // Destroying the document also destroys the provider, which stores and sends the last changes.
    return () => doc.destroy();
  }, [url]);
  // A note that has neither been downloaded nor written here is not empty, but unknown.
  if (text && !isDownloaded && text.doc?.store.clients.size === 0) return <p>This note is not on this device yet.</p>;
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
