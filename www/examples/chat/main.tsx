// A chat that all tabs and devices share, and whose answers survive a reload. The repository's docs/apps/ai.md says how to run it.
// Add `?user=bob&chat=2` to its address for another chat.

import { useChat } from "@ai-sdk/react";
import { type UIMessage, getToolName, isToolUIPart, lastAssistantMessageIsCompleteWithApprovalResponses } from "ai";
import { ProglogChatTransport } from "proglog/ai";
import { StrictMode, useEffect, useState } from "react";
import { createRoot } from "react-dom/client";

const query = new URLSearchParams(location.search);
const id = query.get("chat") || "1";
const headers = { "x-user": encodeURIComponent(query.get("user") || "alice") }; // placeholder for your login
const sendAutomaticallyWhen = lastAssistantMessageIsCompleteWithApprovalResponses;
const transport = new ProglogChatTransport({ headers, onlyNewMessages: true });
const clear = () => fetch(`/api/chat/${encodeURIComponent(id)}`, { method: "DELETE", headers }).then((it) => it.ok || alert(`The backend answers with ${it.status}.`), alert);

function Chat() {
  // A failed turn calls `onError` and then `onFinish`. A failed load calls only `onError`.
  const [hasFailedTurn, setHasFailedTurn] = useState(false);
  const callbacks = { onError: () => setHasFailedTurn(false), onFinish: ({ isError }: { isError: boolean }) => setHasFailedTurn(isError) };
  const chat = useChat({ id, transport, sendAutomaticallyWhen, ...callbacks });
  const [loadedId, setLoadedId] = useState("");
  useEffect(() => transport.follow(chat, { onLoad: () => setLoadedId(chat.id) }), [chat.id]);
  const stop = () => transport.stop(chat.id).catch(alert);
  const isBusy = chat.status === "submitted" || chat.status === "streaming";
  const discard = () => {
    chat.setMessages((all) => all.slice(0, all.at(-1)?.role === "assistant" ? -2 : -1));
    chat.clearError();
  };
  return (
    <main data-status={chat.status}>
      {chat.messages.length === 0 && <h2>{loadedId === chat.id ? "Ask anything" : "Loading…"}</h2>}
      {chat.messages.map(({ id, role, parts }) => (
        <p key={id} className={role}>
          {parts.map((part, n) => <Part key={n} part={part} approve={(id, approved) => chat.addToolApprovalResponse({ id, approved })} />)}
        </p>
      ))}
      {chat.error && <p role="alert">{chat.error.message}</p>}
      <form action={(form) => void chat.sendMessage({ text: String(form.get("text")) })}>
        <input name="text" aria-label="Question" required autoFocus autoComplete="off" />
        <button disabled={isBusy}>Send</button>
        <button type="button" disabled={!isBusy} onClick={stop}>Stop</button>
        <button type="button" disabled={isBusy || chat.messages.length === 0} onClick={() => chat.regenerate()}>{chat.error ? "Try again" : "Regenerate"}</button>
        {chat.error && hasFailedTurn && <button type="button" onClick={discard}>Discard question</button>}
        <button type="button" onClick={clear}>Delete chat</button>
      </form>
    </main>
  );
}

function Part({ part, approve }: { part: UIMessage["parts"][number]; approve: (id: string, approved: boolean) => unknown }) {
  if (part.type === "text") return part.text;
  if (!isToolUIPart(part)) return null;
  if (part.state !== "approval-requested") return <code>{getToolName(part)}: {JSON.stringify(part.output) ?? part.state}</code>;
  return (
    <code>
      {getToolName(part)}: <button onClick={() => approve(part.approval.id, true)}>Allow</button>{" "}
      <button onClick={() => approve(part.approval.id, false)}>Deny</button>
    </code>
  );
}

createRoot(document.getElementById("app")!).render(<StrictMode><Chat /></StrictMode>);
