// docs: thread
// crunch.ts
import { serveThread } from "cronoq/thread";
import { z } from "zod";

serveThread(
  (limit, attempt) => {
    let sum = 0;
    for (let n = 0; n < limit; n += 1) {
      if (attempt.isCancelled) {
        throw new Error("stopped"); // A partial sum would count as a success.
      }
      sum += n;
    }
    return sum;
  },
  { payload: z.number() },
);
// docs: end
