// Reads the text of all notes on this device, for a search that needs no network.

import type { Device, DeviceDocument } from "proglog/replica";
import { useEffect, useRef, useState } from "react";
import * as Y from "yjs";

/** Returns each note's text by its URL. While `isWanted`, reads the notes that have changed once a second. */
export function useTexts(device: Device | undefined, isWanted: boolean) {
  const [texts, setTexts] = useState(new Map<string, string>());
  const since = useRef<string>(undefined);
  useEffect(() => {
    if (!device || !isWanted) return;
    let isOver = false;
    const update = async () => {
      const { documents, cursor, reset } = await device.documents<Uint8Array>({ since: since.current });
      const changed = new Map<string, string>();
      for await (const note of documents) if (!note.url.endsWith("/list")) changed.set(note.url, note.removal ? "" : textOf(note));
      if (isOver) return;
      if (reset || changed.size > 0) setTexts((texts) => (reset ? changed : new Map([...texts, ...changed])));
      since.current = cursor;
    };
    const repeat = (): unknown => isOver || update().catch(console.error).then(() => setTimeout(repeat, 1000));
    repeat();
    return () => void (isOver = true);
  }, [device, isWanted]);
  return texts;
}

function textOf({ url, summary, entries }: DeviceDocument<Uint8Array>) {
  const doc = new Y.Doc();
  try {
    if (summary) Y.applyUpdateV2(doc, summary.bytes);
    for (const { value } of entries) if (value) Y.applyUpdate(doc, value);
  } catch (error) {
    console.error(url, error);
  }
  return doc.getText().toString();
}
