// Creates the table of shipped orders.

import pg from "pg";

const database = new pg.Client(process.env.DATABASE_URL);
await database.connect();
await database.query(`
  CREATE TABLE IF NOT EXISTS shipments (
    id uuid PRIMARY KEY,
    item text NOT NULL,
    cents integer NOT NULL,
    deliveries integer NOT NULL DEFAULT 1
  )`);
await database.end();
