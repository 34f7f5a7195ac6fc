import { Client, InvalidRequestError, TaskUnknownError, Worker, newKey } from "cronoq";
import express from "express";

const endpoint = process.env.CRONOQ_ENDPOINT ?? "127.0.0.1:7070";
const client = new Client({ endpoint });
const worker = new Worker({ endpoint, slots: 4 });
worker.handler("count_words", ({ text }) => text.match(/\S+/g)?.length ?? 0);
worker.start();

const web = express();
web.post("/counts", async (request, response) => {
  const task = await client.submit("count_words", { text: request.query.text }, { key: newKey() });
  response.status(202).json({ url: `/counts/${task.key}` });
});
web.get("/counts/:key", async (request, response) => {
  try {
    const { id, kind, status } = await client.get(request.params.key);
    if (kind !== "count_words") return response.sendStatus(404);
    response.json({ status, words: status === "succeeded" ? await client.result(id) : null });
  } catch (error) {
    if (!(error instanceof TaskUnknownError || error instanceof InvalidRequestError)) throw error;
    response.sendStatus(404);
  }
});

const server = web.listen(process.env.PORT ?? 3000, "127.0.0.1");
process.once("SIGTERM", async () => {
  await Promise.all([new Promise((done) => server.close(done)), worker.stop()]);
  client.close(); // Last, since requests and handlers may use it.
});
