// The battery, the screen and the browser's sleep, where the browser offers them.
import { checkbox } from "./view.js";

/**
 * Report whether the tab has to pause, at once and at each change, until `signal` aborts.
 * @param {AbortSignal} signal
 * @param {(paused: boolean) => void} report
 */
export async function watchBattery(signal, report) {
  const battery = await navigator.getBattery?.().catch(() => undefined);
  const update = () => report(!!battery && !battery.charging && checkbox("battery").checked);
  battery?.addEventListener("chargingchange", update, { signal });
  checkbox("battery").addEventListener("change", update, { signal });
  if (!signal.aborted) update();
}

/**
 * Hold a Web Lock until `signal` aborts. Chromium and Edge do not freeze a hidden tab that has one.
 * @param {AbortSignal} signal
 */
export function holdLock(signal) {
  const stopped = new Promise((resolve) => signal.addEventListener("abort", resolve));
  // A browser that blocks storage refuses the lock.
  navigator.locks?.request("p2pfleet computes", { mode: "shared" }, () => stopped).catch(() => {});
}

/**
 * Keep the screen on while the user asks for that, until `signal` aborts.
 * @param {AbortSignal} signal
 * @param {() => boolean} needed Call the returned function when this may have changed.
 */
export function keepScreenOn(signal, needed) {
  /** @type {Promise<WakeLockSentinel | undefined> | undefined} */
  let lock;
  let holding = false;
  function update() {
    // The browser releases the lock of a hidden page.
    const wanted = checkbox("awake").checked && needed() && !signal.aborted && !document.hidden;
    if (wanted === holding) return;
    holding = wanted;
    lock?.then((held) => held?.release());
    lock = wanted ? navigator.wakeLock?.request("screen").catch(() => undefined) : undefined;
  }
  checkbox("awake").addEventListener("change", update, { signal });
  document.addEventListener("visibilitychange", update, { signal });
  signal.addEventListener("abort", update);
  return update;
}
