// Ships the orders in the queue, and records them in Postgres.

import { setTimeout } from "node:timers/promises";
import { Worker } from "bullmq";
import pg from "pg";

const database = new pg.Pool({ connectionString: "postgresql://shop@127.0.0.1:6432/shop", query_timeout: 10_000 });
database.on("error", (error) => console.warn(`lost a connection to Postgres: ${error.message}`));

async function ship({ id, data }) {
  // Stands for the call to a carrier.
  await setTimeout(1000);
  // After a failure, a queue may deliver a job again.
  await database.query(
    `INSERT INTO shipments (id, item, cents) VALUES ($1, $2, $3)
     ON CONFLICT (id) DO UPDATE SET deliveries = shipments.deliveries + 1`,
    [id, data.item, data.cents],
  );
}

const connection = { url: process.env.REDIS_URL };
const worker = new Worker("orders", ship, { connection, concurrency: 2, maxStalledCount: 5 });
worker.on("error", (error) => console.warn(`lost the queue: ${error.message}`));

process.once("SIGTERM", async () => {
  await worker.close();
  await database.end();
  console.log("finished its orders");
});
