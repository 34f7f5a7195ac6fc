// Writes an order and its task in one transaction.
import { OUTBOX_SQL, outboxText } from "cronoq";
import pg from "pg";

const db = new pg.Client(process.env.DATABASE_URL);
await db.connect();
try {
  // docs: outbox
  await db.query("BEGIN");
  const [order] = (await db.query("INSERT INTO orders (item) VALUES ('tea') RETURNING id")).rows;
  const text = outboxText({ kind: "invoice", payload: { order: order.id } });
  const [{ key }] = (await db.query(OUTBOX_SQL, [text])).rows;
  await db.query("COMMIT");
  // docs: end
  console.log(order.id, key);
} finally {
  await db.end();
}
