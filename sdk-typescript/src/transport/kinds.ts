/** Converts declarations of kinds, pools and resources to and from their messages. */

import { declarableOptions, type TaskDefinition } from "../definition.js";
import type * as wire from "../gen/cronoq/v1/kinds.js";
import type { KindInfo, PoolSpec, ResourceSpec } from "../kinds.js";
import { JsonCodec } from "../payloads/codecs.js";
import { jsonSchemaText } from "../payloads/json-schema.js";
import { readJson } from "../payloads/values.js";
import { RETRY } from "../spec.js";
import { checkFields, type Shape } from "../util/fields.js";
import { serializable } from "../util/serializable.js";
import { maybeInstant, readSpec, secondsOf, writeRetry, writeSpec } from "./convert.js";

const POOL: Shape<PoolSpec> = {
  name: "string",
  min: "count",
  max: "count",
  maxPending: "count",
  overflow: "string",
  leaseTtlMs: "number",
  retry: RETRY,
  fairShare: "boolean",
  tenantWeights: "amounts",
  maxSlotsPerWorker: "count",
};
const RESOURCE: Shape<ResourceSpec> = {
  name: "string",
  permits: "count",
  rate: "number",
  burst: "count",
  perValue: "boolean",
};

/** A definition that names no pool belongs to each pool that handles it. */
export function isOfPool({ defaults }: TaskDefinition, pool: string): boolean {
  return ["", pool === "" ? "default" : pool].includes(defaults.pool ?? "");
}

/** Returns what a worker declares for a definition. */
export function writeKind(definition: TaskDefinition): wire.KindDeclaration {
  const options = declarableOptions(definition.defaults);
  const { payload, result } = definition.schemas;
  const hasSchemas = definition.declareSchemas !== false && (payload ?? result) !== undefined;
  return {
    name: definition.kind,
    description: definition.description,
    options: options && writeSpec(options, new JsonCodec()),
    // Declaring none would keep the schema of a previous type.
    payloadSchema: hasSchemas ? (jsonSchemaText(payload) ?? "{}") : undefined,
    resultSchema: hasSchemas ? (jsonSchemaText(result, "result") ?? "{}") : undefined,
  };
}

/** Returns a kind and its state. */
export function readKind({ declaration, ...kind }: wire.KindInfo): KindInfo {
  return serializable({
    pool: kind.pool,
    name: kind.name,
    declared: declaration !== undefined,
    description: declaration?.description ?? "",
    options: (declaration?.options && declarableOptions(readSpec(declaration.options))) ?? {},
    payloadSchema: parsed(declaration?.payloadSchema),
    resultSchema: parsed(declaration?.resultSchema),
    declaredBy: kind.declaredBy,
    sdk: kind.sdk,
    declaredAt: maybeInstant(kind.declaredUnixNs),
    workers: Number(kind.workers),
    waiting: Number(kind.waiting),
    waitingHidden: kind.waitingHidden,
    paused: kind.paused,
    warning: kind.warning,
  });
}

function parsed(text = ""): unknown {
  return text === "" ? undefined : readJson(text);
}

/** Returns a pool as a message; a setting that is null is absent. */
export function writePool(pool: PoolSpec): wire.PoolDeclaration {
  checkFields(pool, POOL);
  return {
    name: pool.name,
    min: pool.min ?? undefined,
    max: pool.max ?? undefined,
    maxPending: pool.maxPending ?? undefined,
    overflow: pool.overflow ?? undefined,
    leaseTtlS: secondsOf(pool.leaseTtlMs, "leaseTtlMs"),
    retry: pool.retry ? writeRetry(pool.retry) : undefined,
    fairShare: pool.fairShare ?? undefined,
    tenantWeights: new Map(Object.entries(pool.tenantWeights ?? {})),
    maxSlotsPerWorker: pool.maxSlotsPerWorker ?? undefined,
  };
}

/** Returns a resource as a message. */
export function writeResource(resource: ResourceSpec): wire.ResourceDeclaration {
  checkFields(resource, RESOURCE);
  return {
    name: resource.name,
    permits: resource.permits ?? undefined,
    rate: resource.rate ?? undefined,
    burst: resource.burst ?? undefined,
    perValue: resource.perValue ?? false,
  };
}
