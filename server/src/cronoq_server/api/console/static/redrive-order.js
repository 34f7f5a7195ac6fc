// Orders selected tasks for a redrive, so that no child is checked against its parent's old end.
import { call } from "./api.js";

// A deleted task has no parents, and fails at its own turn.
async function read(task) {
  const detail = await call(`/v1/tasks/${task.id}/detail`).catch((error) => {
    if (error.reason === "task_unknown") return { parents: [], task };
    throw error;
  });
  const { sequence } = detail.task;
  return { task, parents: detail.parents, sequence: sequence && JSON.stringify([task.pool, task.tenant, sequence]) };
}

const isParent = ({ task }, child) => child.task.starter === task.id || child.parents.some(({ id, key }) => id === task.id || (key && key === task.key));

// `tasks` are oldest first, but a batch or an awaited key can make a parent younger than its child.
// Sequences keep their order, unless a reused key has put a parent behind its child.
export async function parentsFirst(tasks, isStopped) {
  const left = [];
  for (const task of tasks) {
    if (isStopped()) return tasks;
    left.push(await read(task));
  }
  const hasNoParent = (one) => !left.some((other) => other !== one && isParent(other, one));
  const isHead = (one) => !one.sequence || left.find((other) => other.sequence === one.sequence) === one;
  const ordered = [];
  while (left.length > 0) {
    const next = left.find((one) => isHead(one) && hasNoParent(one)) ?? left.find(hasNoParent) ?? left[0];
    left.splice(left.indexOf(next), 1);
    ordered.push(next.task);
  }
  return ordered;
}
