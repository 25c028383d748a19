// The battery and the screen, where the browser offers them.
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
 * Keep the screen on while the user asks for that, until `signal` aborts.
 * @param {AbortSignal} signal
 */
export function keepAwake(signal) {
  /** @type {Promise<WakeLockSentinel | undefined> | undefined} */
  let lock;
  function update() {
    lock?.then((held) => held?.release());
    // The browser releases the lock of a hidden page.
    const wanted = checkbox("awake").checked && !signal.aborted && !document.hidden;
    lock = wanted ? navigator.wakeLock?.request("screen").catch(() => undefined) : undefined;
  }
  checkbox("awake").addEventListener("change", update, { signal });
  document.addEventListener("visibilitychange", update, { signal });
  signal.addEventListener("abort", update);
  update();
}
