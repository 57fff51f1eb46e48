// Takes orders: gets a price over gRPC, and queues a job. The WebSocket at /shipments announces each shipped order.

import { randomUUID } from "node:crypto";
import { createServer } from "node:http";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";
import { Queue, QueueEvents } from "bullmq";
import { Counter, register } from "prom-client";
import { WebSocketServer } from "ws";
import { provider, startSpan } from "./tracing.js";

const { PORT, PRICING_HOST, PRICING_PORT, REDIS_URL } = process.env;
const JOB_OPTIONS = { attempts: 20, backoff: 2000, removeOnComplete: true };

const { Pricing } = grpc.loadPackageDefinition(loadSync("pricing.proto")).acme;
const pricing = new Pricing(`${PRICING_HOST}:${PRICING_PORT}`, grpc.credentials.createInsecure());
const quote = promisify(pricing.quote.bind(pricing));

const connection = { url: REDIS_URL };
const queue = new Queue("orders", { connection });
const events = new QueueEvents("orders", { connection });
for (const client of [queue, events]) {
  client.on("error", (error) => console.warn(`lost the queue: ${error.message}`));
}

const orders = new Counter({ name: "shop_orders_total", help: "Accepted orders." });

/** Returns the status and the body of the response. */
async function order(request, item) {
  const span = startSpan("order", request);
  try {
    const { cents } = await quote({ item }, { deadline: Date.now() + 5000 });
    const job = await queue.add("ship", { item, cents }, { ...JOB_OPTIONS, jobId: randomUUID() });
    orders.inc();
    return [202, JSON.stringify({ id: job.id, cents })];
  } catch (error) {
    if (error.code === grpc.status.NOT_FOUND) return [404, "no such item"];
    console.error(`could not take an order: ${error.message}`);
    return [503, "try again"];
  } finally {
    span.end();
  }
}

async function respond(request) {
  const item = request.url.match(/^\/orders\/(\w+)$/)?.[1];
  if (item && request.method === "POST") return order(request, item);
  if (request.url === "/healthz") return [200, "ok"];
  // Prometheus comes from inside the cluster, without the proxy's headers.
  if (request.url === "/metrics" && !request.headers["x-forwarded-for"]) return [200, await register.metrics()];
  return [404, "not found"];
}

const server = createServer(async (request, response) => {
  const [status, body] = await respond(request);
  response.writeHead(status, { "content-type": "text/plain" }).end(`${body}\n`);
}).listen(PORT);

const sockets = new WebSocketServer({ server, path: "/shipments" });
sockets.on("connection", (socket) => socket.on("error", () => socket.terminate()));
events.on("completed", ({ jobId }) => sockets.clients.forEach((socket) => socket.send(jobId)));

// The proxy has already waited for the open requests.
process.once("SIGTERM", async () => {
  sockets.clients.forEach((socket) => socket.close(1012));
  await provider.shutdown().finally(() => process.exit());
});
