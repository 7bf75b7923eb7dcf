// The clients of one round: node clients.mjs LIBRARY ROUND RESULT_FILE. They work until SIGTERM.
import { writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const [library, round, resultFile] = process.argv.slice(2);
const COUNTERS = ["a", "b", "c", "d", "e", "f", "shared", "shared"];
const MOVERS = 4, ROWS_PER_MOVER = 3, EARLY_COPIES = 6, LATE_COPIES = 4;
const END = "!end"; // It is on the first page, so a list that has it began after the last write.

// Each import has its own session, like a process of its own.
let imports = 0;
const newClient = () => import(`${library}?${imports++}`);
const main = await newClient();
const acknowledged = {};
let isRunning = true;
process.on("SIGTERM", () => (isRunning = false));

async function count(key) {
  const client = await newClient();
  do {
    await client.increment(`/kv/counters/${key}`);
    acknowledged[key] = (acknowledged[key] ?? 0) + 1;
  } while (isRunning);
}

// Adds and deletes rows on the first and the last page. No key returns, so a missed delete stays visible.
async function move(mover) {
  const client = await newClient();
  const row = (step) => ({ table: "items", key: `${step % 4 ? "a" : "z"}-${round}-${mover}-${step}` });
  for (let step = 0; isRunning; step++) {
    const added = row(step), removed = row(step - ROWS_PER_MOVER), value = `größe: ${step}\n\n`;
    if (mover === 0) {
      await client.write("PUT", `/kv/items/${added.key}`, value);
      await client.write("DELETE", `/kv/items/${removed.key}`);
    } else {
      await client.write("POST", "/kv", { ops: [{ put: { ...added, value } }, { delete: removed }] });
    }
  }
}

async function copy(onWatching) {
  for await (const rows of main.follow("/kv/items")) {
    onWatching?.();
    if (rows.get(END) === round) return Object.fromEntries(rows);
  }
}

const writers = [...COUNTERS.map(count), ...Array.from({ length: MOVERS }, (_, mover) => move(mover))];
const copies = [];
while (COUNTERS.some((key) => !acknowledged[key])) await sleep(10);
while (copies.length < EARLY_COPIES) await new Promise((onWatching) => copies.push(copy(onWatching)));
console.log("all clients are working");
while (copies.length < EARLY_COPIES + LATE_COPIES) {
  await sleep(200);
  copies.push(copy());
}
await Promise.all(writers);
await main.write("PUT", `/kv/items/${END}`, round);
writeFileSync(resultFile, JSON.stringify({ acknowledged, copies: await Promise.all(copies) }));
process.exit(0);
