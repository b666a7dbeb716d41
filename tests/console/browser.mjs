// Controls a headless Chromium through the DevTools protocol on a pipe.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const TIMEOUT_MS = 120_000;

/** Starts a browser with one tab. `profile` is an empty folder. */
export async function startBrowser(profile) {
  const flags = ["--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking", "--hide-scrollbars",
    "--disable-component-update", "--disable-sync", "--remote-debugging-pipe", `--user-data-dir=${profile}`];
  // Chromium's sandbox does not work for root.
  if (process.getuid() === 0) flags.push("--no-sandbox");
  const env = { ...process.env, HOME: profile, TMPDIR: profile };
  const chromium = spawn("chromium", flags, { env, stdio: ["ignore", "ignore", "ignore", "pipe", "pipe"] });
  const exited = once(chromium, "exit");
  const waiting = new Map();
  let [received, lastId] = ["", 0];
  chromium.stdio[4].setEncoding("utf8").on("data", (text) => {
    const messages = (received + text).split("\0");
    received = messages.pop();
    for (const message of messages.map((one) => JSON.parse(one))) waiting.get(message.id)?.(message);
  });
  async function send(method, params, sessionId) {
    const id = ++lastId;
    chromium.stdio[3].write(`${JSON.stringify({ id, method, params, sessionId })}\0`);
    const { error, result } = await new Promise((resolve) => waiting.set(id, resolve));
    waiting.delete(id);
    if (error) throw new Error(`${method}: ${error.message}`);
    return result;
  }
  const { targetId } = await send("Target.createTarget", { url: "about:blank" });
  const { sessionId } = await send("Target.attachToTarget", { targetId, flatten: true });
  const call = (method, params) => send(method, params, sessionId);
  const evaluate = async (expression) =>
    (await call("Runtime.evaluate", { expression, awaitPromise: true, returnByValue: true })).result.value;
  return {
    call,
    evaluate,
    async waitFor(expression) {
      for (const end = Date.now() + TIMEOUT_MS; !(await evaluate(expression)); await sleep(100)) {
        if (Date.now() > end) throw new Error(`${expression} did not become true`);
      }
    },
    async screenshot(file) {
      writeFileSync(file, (await call("Page.captureScreenshot")).data, "base64");
    },
    async close() {
      void send("Browser.close");
      await exited;
    },
  };
}
