// For `node --import ./wine.mjs`. Under Wine 8, `fetch` fails if it sets a socket's keep-alive time.

import { Socket } from "node:net";

Socket.prototype.setKeepAlive = function () {
  return this;
};
