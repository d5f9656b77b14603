// Wine 8 lacks the socket option TCP_KEEPALIVE, so every `fetch` would fail.

import { Socket } from "node:net";

Socket.prototype.setKeepAlive = function () {
  return this;
};
