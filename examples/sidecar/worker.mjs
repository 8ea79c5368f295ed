// A worker that polls 20 feeds, each of them on one process.
//
//   datanode sidecar --keyspace feeds --regions 4 --work -- node worker.mjs

import { createHash } from "node:crypto";
import { createServer } from "node:http";
import { env } from "node:process";
import { json } from "node:stream/consumers";

const feeds = Array.from({ length: 20 }, (_, number) => `feed-${number}`);

/**
 * Runs one batch for the feeds whose hash lies in the region.
 * @param {{region: number, epoch: number, start: string, end: string}} call
 * @returns {{again_ms: number, load: number}}
 */
function work({ region, epoch, start, end }) {
  let load = 0;
  for (const feed of feeds) {
    const place = createHash("sha256").update(feed).digest("hex").slice(0, 16);
    if (start <= place && (!end || place < end)) {
      console.log(`polled ${feed} in region ${region} under epoch ${epoch}`);
      load++;
    }
  }
  return { again_ms: 1000, load };
}

createServer(async (request, response) => {
  if (request.headers["metasrv-hook"] !== (env.METASRV_HOOK_TOKEN ?? null)) return response.writeHead(404).end();
  try {
    const reply = request.url === "/metasrv/v1/work" ? work(await json(request)) : {};
    response.end(JSON.stringify(reply));
  } catch (error) {
    // Without a response, the sidecar would have to kill this process.
    response.writeHead(500).end(String(error));
  }
}).listen(Number(env.PORT), "127.0.0.1");
