// Builds the chunks that are replayed to a reader who resumes an answer.

import { getToolName, isToolUIPart } from "ai";

/** Merges consecutive deltas of a text or a tool's input, because the SDK copies the whole message for each chunk. @param {any[]} chunks */
export function joinDeltas(chunks) {
  /** @type {any[]} */
  const joined = [];
  /** The merged delta of each part, since the last chunk that was no delta. Parallel tools interleave theirs. */
  const open = new Map();
  for (const chunk of chunks) {
    const text = ["delta", "inputTextDelta"].find((key) => typeof chunk[key] === "string");
    const part = `${chunk.type} ${chunk.id ?? chunk.toolCallId}`;
    const earlier = open.get(part);
    if (!text) open.clear();
    if (text && earlier) Object.assign(earlier, chunk, { [text]: earlier[text] + chunk[text] });
    else joined.push(text ? open.set(part, { ...chunk }).get(part) : chunk);
  }
  return joined;
}

/**
 * Turns a message back into chunks. On resume the SDK starts from an empty message, so an answer that continues a
 * message must replay that message's earlier parts.
 *
 * @param {import("ai").UIMessage} message
 * @returns {Generator<any>}
 */
export function* chunksOf({ id, metadata, parts }) {
  yield { type: "start", messageId: id, messageMetadata: metadata };
  for (const part of parts) {
    if (part.type === "text" || part.type === "reasoning") {
      for (const step of ["start", "delta", "end"]) yield { id, ...part, type: `${part.type}-${step}`, delta: part.text };
    } else if (isToolUIPart(part)) {
      yield* chunksOfTool(part);
    } else {
      yield part.type === "step-start" ? { type: "start-step" } : part;
    }
  }
}

/** @param {import("ai").ToolUIPart | import("ai").DynamicToolUIPart} part */
function* chunksOfTool(part) {
  const { state, approval } = part;
  const call = { ...part, toolName: getToolName(part), dynamic: part.type === "dynamic-tool", providerMetadata: part.callProviderMetadata };
  yield { ...call, type: "tool-input-start" };
  if (state === "input-streaming") return;
  // Send an error chunk only to set the input, because `tool-input-available` would run a finished tool again. The next
  // chunk replaces the error state.
  yield { ...call, type: "tool-input-error", providerMetadata: undefined };
  if (approval) {
    const { id: approvalId, descriptor, requestReason, approved, reason } = approval;
    yield { ...call, ...approval, type: "tool-approval-request", approvalId, approvalDescriptor: descriptor, reason: requestReason };
    if (approved !== undefined) yield { type: "tool-approval-response", approvalId, approved, reason };
  }
  if (state === "input-available" || state.startsWith("output-")) {
    yield { ...call, type: `tool-${state}`, providerMetadata: "resultProviderMetadata" in part ? part.resultProviderMetadata : undefined };
  }
}
