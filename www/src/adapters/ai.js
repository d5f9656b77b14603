// The entry `proglog/ai`: resumable answers for the Vercel AI SDK.
//
// A chat is the stream `answers/HASH`, which lists the names of its answers. An answer is the stream `answers/HASH/ID`,
// which holds the SDK's chunks and three control messages:
//
//     {"type": "continues", "message": …}   first, if the answer adds to a message, as after a tool's approval
//     {"type": "alive"}                     while the model is silent
//     {"type": "done"}                      last, in the append that closes the stream
//
// Stopping an answer appends the SDK's `abort` chunk and closes the stream, so that the writer's next append fails.

export { Answers } from "./ai/answers.js";
export { ProglogChatTransport } from "./ai/transport.js";
