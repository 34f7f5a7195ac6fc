// A step's error that nobody awaits must not end the process, and any other must.

import { setTimeout as sleep } from "node:timers/promises";

import { Interceptor } from "../dist/esm/steps/unhandled.js";

const error = new Error("a step's");
new Interceptor().add(error);
void Promise.reject(error);
await sleep(50);
console.log("survived");
void Promise.reject(new Error("the program's own"));
