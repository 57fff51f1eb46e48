// Prints the number of unfinished orders, by which the worker is autoscaled.

import { Queue } from "bullmq";

const queue = new Queue("orders", { connection: { url: process.env.REDIS_URL } });
console.log(await queue.getJobCountByTypes("waiting", "prioritized", "active"));
await queue.close();
