// The entry `proglog/ai`: chats for the Vercel AI SDK that survive a reload, and that all tabs and devices share.
//
// A chat has these streams below `answers/HASH/`:
//
//     chat or turns   its turns; ai/transcript.js has the records. `chat` is the whole history, and `turns` expires
//     ID              the pieces of one turn's answer: the SDK's chunks, and the control messages below
//     new             what pages follow until the chat has a turn
//
//     {"type": "continues", "message": …}   before the chunks, if the answer adds to a message, as after a tool's approval
//     {"type": "alive"}                     while the model is silent
//     {"type": "abort"}                     the answer was stopped. Closing the stream makes the writer's next append fail
//     {"type": "done"}                      last, in the append that closes the stream
//
// A turn begins with a conditional append to the chat's stream. That is the only lock: no model or tool runs before it.

export { Answers } from "./ai/answers.js";
export { ProglogChatTransport } from "./ai/transport.js";
