// Takes the README's screenshot: the overview of a lab, after one of its directors has been killed. Run it as root.
//
// Usage: node tests/console/screenshot.mjs BIN_DIR FILE

import { execFileSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { startBrowser } from "./browser.mjs";

/** How long traffic runs for the graphs, before and after a director is killed. */
const [BEFORE_MS, AFTER_MS] = [48_000, 12_000];

const [programs, file] = process.argv.slice(2);
const folder = mkdtempSync(`/tmp/hf-test-${process.pid}-`);
const lab = (...words) =>
  execFileSync(`${programs}/holdfast-chaos`, ["lab", ...words, "--lab", `${folder}/lab.json`], { encoding: "utf8" });

let browser;
try {
  lab("up", "--console", "--bin-dir", programs, "--owner", String(process.pid));
  browser = await startBrowser(folder);
  await browser.call("Emulation.setDeviceMetricsOverride", { width: 1360, height: 772, deviceScaleFactor: 1.5, mobile: false });
  await browser.call("Page.navigate", { url: lab("console").trim() });
  await browser.waitFor("document.querySelector('#state .good') !== null");
  await sleep(BEFORE_MS);
  lab("kill", "d3");
  await sleep(AFTER_MS);
  await browser.waitFor("document.querySelector('.account') !== null");
  await browser.screenshot(file);
} finally {
  await browser?.close();
  lab("down");
  rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
}
