// The WebSocket to the node, which reconnects (protocol/tab-connection.md). Time is in ticks of 1 s.

const SILENT_MAX = 35;
const WAIT_MAX = 30;

/**
 * @typedef {object} Listener
 * @property {() => object} hello Return the fields of the greeting.
 * @property {(order: Order, payload: Bytes[]) => void} order
 * @property {(share: number) => void} progress A part of a model has arrived.
 * @property {() => void} lost
 */

export class Connection {
  /** @type {WebSocket | null} */ #socket = null;
  /** @type {{order: Order, size: number, left: number, parts: Bytes[]} | null} */ #incoming = null;
  /** @type {{model: string, parts: Bytes[]}} What has arrived of a model. It outlasts the connection. */
  #begun = { model: "", parts: [] };
  /** @type {Map<string, number>} The bytes that were ever received of each job's model. */
  #received = new Map();
  #job = "";
  #silent = 0;
  #wait = 0;
  #backoff = 1;
  #listener;

  /** @param {Listener} listener */
  constructor(listener) {
    this.#listener = listener;
  }

  /** Return how many bytes of the model of the last `load` are here, and how many were received in all. */
  downloaded() {
    return { have: this.#begun.parts.reduce((sum, part) => sum + part.length, 0), received: this.#received.get(this.#job) ?? 0 };
  }

  tick() {
    if (this.#socket) {
      if (++this.#silent > SILENT_MAX) this.#lose();
    } else if (--this.#wait <= 0) this.#open();
  }

  /**
   * @param {object} message
   * @param {Bytes} [payload]
   */
  send(message, payload) {
    if (this.#socket?.readyState !== WebSocket.OPEN) return;
    this.#socket.send(JSON.stringify(message));
    if (payload) this.#socket.send(payload);
  }

  close() {
    if (!this.#socket) return;
    this.#socket.onopen = this.#socket.onmessage = this.#socket.onclose = null;
    this.#socket.close();
    this.#socket = this.#incoming = null;
  }

  #open() {
    const socket = (this.#socket = new WebSocket(new URL("socket", location.href).href.replace("http", "ws")));
    this.#silent = 0;
    socket.binaryType = "arraybuffer";
    socket.onopen = () => this.send({ type: "hello", version: 1, ...this.#listener.hello() });
    socket.onmessage = ({ data }) => this.#receive(data);
    socket.onclose = () => this.#lose();
  }

  #lose() {
    this.close();
    this.#wait = this.#backoff * (0.5 + Math.random());
    this.#backoff = Math.min(2 * this.#backoff, WAIT_MAX);
    this.#listener.lost();
  }

  /** @param {string | ArrayBuffer} data */
  #receive(data) {
    this.#silent = 0;
    if (typeof data === "string") {
      /** @type {Order} */
      const order = JSON.parse(data);
      if (order.type === "beat") this.#backoff = 1;
      if (order.type === "drop") this.#incoming = null;
      if (order.type === "load") this.#job = `${order.model} ${order.name}`;
      if (order.type === "load" && order.model !== this.#begun.model) this.#begun = { model: order.model, parts: [] };
      if (!("sizes" in order)) return this.#listener.order(order, []);
      const size = order.sizes.reduce((sum, one) => sum + one);
      const isModel = order.type === "model";
      if (isModel && !order.start) this.#begun.parts = [];
      this.#incoming = { order, size: size + (isModel ? order.start : 0), left: size, parts: isModel ? this.#begun.parts : [] };
    } else if (this.#incoming) {
      const { order, size, parts } = this.#incoming;
      const left = (this.#incoming.left -= data.byteLength);
      parts.push(new Uint8Array(data));
      if (order.type === "model") {
        this.#received.set(this.#job, (this.#received.get(this.#job) ?? 0) + data.byteLength);
        this.#listener.progress(1 - left / size);
      }
      if (left > 0) return;
      if (order.type === "model") this.#begun.parts = [];
      this.#incoming = null;
      this.#listener.order(order, parts);
    }
  }
}
