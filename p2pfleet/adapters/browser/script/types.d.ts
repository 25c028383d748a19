// The messages of protocol/tab-connection.md, and browser interfaces that not every browser has.

interface Load {
  type: "load";
  id: number;
  name: string;
  model: string;
  size: number;
  memory: number;
  optimization: "all" | "extended";
  needs: string[];
  outputs: string[];
  tolerances: [number, number][] | null;
  weights: number;
  decoder: boolean;
  gpu_only: boolean;
  gpu_memory: number;
  adapter: string;
}

/** One call of the node's decoding loop. The first has only `patches` and `on_cpu`, and no other has them. */
interface Script {
  patches: [offset: number, bytes: number[]][];
  on_cpu: string[];
  operations: ["new" | "copy" | "free", ...number[]][];
  past: [name: string, buffer: number, shape: number[]][];
  present: Script["past"];
}

type Order =
  | Load
  | { type: "model"; id: number; sizes: number[]; start: number }
  | { type: "weights"; id: number; sizes: number[]; offset: number }
  | { type: "adapter"; id: number }
  | { type: "run"; id: number; sizes: number[]; limit: number }
  | { type: "solve"; id: number; prefix: string; point: string; bits: number }
  | { type: "drop"; reason: string }
  | { type: "remember"; secret: string }
  | { type: "figures"; did: string; progress: string; percent: number }
  | { type: "show"; text: string; state: string }
  | { type: "refused"; text: string }
  | { type: "welcome" | "full" | "beat" };

type Bytes = Uint8Array<ArrayBuffer>;

interface Tensor {
  name: string;
  dtype: string;
  shape: number[];
  data: Bytes;
}

/** The output bundles of the first items of a call, and the microseconds that each took. */
interface Results {
  outputs: Bytes[];
  us: number[];
}

type Device = "wasm" | "webgpu";

interface Battery extends EventTarget {
  charging: boolean;
}

interface Navigator {
  deviceMemory?: number;
  userAgentData?: object;
  getBattery?(): Promise<Battery>;
}
