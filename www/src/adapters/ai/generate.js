// Turns the chunks of a model, or the stored pieces of an answer, into one message.

import { createUIMessageStream } from "ai";

import { invalid } from "../../check.js";
import { within } from "../../waiting.js";
import { oldSdkError } from "./protocol.js";
import { joinDeltas } from "./replay.js";

/** @typedef {import("./transcript.js").Message} Message */
/** @typedef {ReadableStream<import("ai").UIMessageChunk>} Chunks */
/** @typedef {Parameters<import("ai").UIMessageStreamOnEndCallback<any>>[0]} Ended */
/** @typedef {{ ended: Ended, message: Message | undefined }} Generated `message` is missing if the answer has not begun */

export const FAILED = { type: "error", errorText: "An error occurred." };

/**
 * Forwards the model's chunks as one message. Returns when `stop` aborts, even if the model or a tool ignores it. Never rejects.
 *
 * @param {Message[]} messages
 * @param {(abortSignal: AbortSignal) => Chunks | PromiseLike<Chunks>} generate
 * @param {AbortController} stop
 * @param {(chunk: any) => void} send
 * @returns {Promise<Generated>}
 */
export async function generated(messages, generate, stop, send) {
  /** @type {any[]} */
  const sent = [];
  const forward = (/** @type {any} */ chunk) => {
    // An `abort` of the model, as after its timeout, does not end the answer: a fallback may follow. Pages take it for Stop.
    if (chunk.type !== "abort") send(chunk);
    sent.push(chunk);
  };
  const chunks = async () => {
    const chunks = await generate(stop.signal);
    if (!chunks?.getReader) throw invalid("the function given to write must return a stream, such as `toUIMessageStream({ stream: result.stream })`");
    return chunks;
  };
  try {
    return await relay(messages, chunks, stop.signal, forward);
  } catch (error) {
    console.error(error);
    stop.abort();
    forward(FAILED);
    return assemble(sent, messages);
  }
}

/**
 * @param {any[]} pieces
 * @param {Message[]} [messages] those before the answer
 */
export function assemble(pieces, messages = pieces.filter((it) => it.type === "continues").map((it) => it.message)) {
  const chunks = joinDeltas(pieces.filter((it) => !["continues", "alive", "done"].includes(it.type)));
  return relay(messages, () => chunks, undefined, () => {});
}

/**
 * @param {Message[]} messages
 * @param {() => any[] | Promise<Chunks>} chunks
 * @param {AbortSignal | undefined} stopped
 * @param {(chunk: any) => void} forward
 * @returns {Promise<Generated>}
 */
async function relay(messages, chunks, stopped, forward) {
  const continues = messages.at(-1)?.role === "assistant";
  let hasStarted = false;
  /** @type {any} */
  let ended;
  /** @param {import("ai").UIMessageStreamWriterWithOutcome<any>} writer @param {any} chunk */
  const write = (writer, chunk) => {
    if (chunk.type === "error") writer.setOutcome({ status: "failed", error: new Error(chunk.errorText) });
    if (chunk.type === "finish") writer.setOutcome({ status: "completed" });
    // Begin with exactly one `start`, whose id lets a replay replace the page's copy. The SDK fills in a missing id.
    if (!hasStarted && !chunk.transient && !["error", "abort"].includes(chunk.type)) {
      hasStarted = true;
      writer.write({ type: "start", ...(chunk.type === "start" && chunk.messageId && !continues && { messageId: chunk.messageId }) });
    }
    if (chunk.type !== "start") writer.write(chunk);
    else if (chunk.messageMetadata) writer.write({ type: "message-metadata", messageMetadata: chunk.messageMetadata });
  };
  await createUIMessageStream({
    originalMessages: messages,
    generateId: () => crypto.randomUUID(),
    execute: ({ writer }) =>
      within({ signals: [stopped] }, async () => {
        if (!writer.setOutcome) throw oldSdkError("proglog/ai");
        for await (const chunk of await chunks()) {
          if (stopped?.aborted) return;
          write(writer, chunk);
        }
      }).catch((error) => {
        if (stopped?.aborted) return writer.write({ type: "abort" });
        console.error(error);
        throw error;
      }),
    onEnd: (event) => void (ended = event),
  }).pipeTo(new WritableStream({ write: forward }));
  return { ended, message: hasStarted || continues ? ended.responseMessage : undefined };
}
