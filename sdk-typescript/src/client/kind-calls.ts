/** The client's calls for kinds, and for pools and resources that a program declares. */

import { hostname } from "node:os";

import type { TaskDefinition } from "../definition.js";
import { InvalidFieldError } from "../errors.js";
import { AdminService } from "../gen/cronoq/v1/admin.js";
import type { KindRef } from "../gen/cronoq/v1/kinds.js";
import type { Capacity, CapacityChanges, KindInfo } from "../kinds.js";
import { isOfPool, readKind, writeKind, writePool, writeResource } from "../transport/kinds.js";
import { checkFields, type Shape } from "../util/fields.js";
import { VERSION } from "../version.js";
import { AdminCalls } from "./admin.js";
import { CALL_OPTIONS, type CallOptions, PAGE_QUERY, type PageQuery } from "./call-options.js";
import { Pages } from "./pages.js";

/** Says in which pool a kind is meant. */
export interface KindCallOptions extends CallOptions {
  /** The server's default if not given. */
  readonly pool?: string | undefined;
}

/** Selects kinds for `listKinds`. */
export interface KindQuery extends PageQuery {
  /** Whether to include the schemas. */
  readonly schemas?: boolean | undefined;
}

const IN_POOL = { shape: { ...CALL_OPTIONS, pool: "string" } satisfies Shape<KindCallOptions> };
const CAPACITY: Shape<Capacity> = {
  pools: "array",
  resources: "array",
  removePools: "strings",
  removeResources: "strings",
  keepExisting: "boolean",
};

function refOf(name: string, { pool }: KindCallOptions): KindRef {
  checkFields({ name }, { name: "string" });
  return { name, pool: pool ?? "" };
}

/** A part of the client. A server without kinds answers each call with `UnsupportedError`. */
export class KindCalls extends AdminCalls {
  /** Lists the kinds that are declared, paused, served or waiting; iterate with `for await`. */
  listKinds(query: KindQuery = {}): Pages<KindInfo> {
    checkFields(query, { ...PAGE_QUERY, schemas: "boolean" });
    const request = {
      limit: query.pageSize ?? 0,
      pool: query.pool ?? "",
      text: query.text ?? "",
      schemas: query.schemas ?? false,
    };
    return new Pages(
      async (after) => {
        const options = { signal: query.signal };
        const page = await this.call(AdminService.listKinds, { ...request, after }, options);
        return { ...page, entries: page.kinds.map(readKind) };
      },
      query.signal,
      this.caller.settings.logger,
    );
  }

  /** Returns one kind with its schemas; an unknown one has a `warning`. */
  async kind(name: string, options: KindCallOptions = {}): Promise<KindInfo> {
    return readKind(await this.call(AdminService.getKind, refOf(name, options), options, IN_POOL));
  }

  /** Starts no more tasks of a kind; they are admitted and wait, and running ones finish. */
  async pauseKind(name: string, options: KindCallOptions = {}): Promise<void> {
    const request = { ...refOf(name, options), paused: true };
    await this.call(AdminService.pauseKind, request, options, IN_POOL);
  }

  /** Starts tasks of a paused kind again. */
  async resumeKind(name: string, options: KindCallOptions = {}): Promise<void> {
    const request = { ...refOf(name, options), paused: false };
    await this.call(AdminService.pauseKind, request, options, IN_POOL);
  }

  /** Removes a kind's declaration, and keeps its tasks and its pause. True if it had one. */
  async removeKind(name: string, options: KindCallOptions = {}): Promise<boolean> {
    const request = refOf(name, options);
    return (await this.call(AdminService.removeKind, request, options, IN_POOL)).removed;
  }

  /**
   * Declares kinds in a pool, all or none, as a worker does when it starts. Returns the names of
   * those that were new or changed.
   *
   * @throws {InvalidFieldError} A definition names another pool, or is past a limit.
   */
  async declareKinds(
    pool: string,
    definitions: readonly TaskDefinition[],
    options: CallOptions = {},
  ): Promise<string[]> {
    checkFields({ pool, definitions }, { pool: "string", definitions: "array" });
    const foreign = definitions.find((definition) => !isOfPool(definition, pool));
    if (foreign !== undefined) {
      throw new InvalidFieldError(`pool: kind '${foreign.kind}' belongs to another pool`);
    }
    const kinds = definitions.map(writeKind);
    const request = { pool, kinds, declaredBy: hostname(), sdk: `typescript/${VERSION}` };
    return (await this.call(AdminService.declareKinds, request, options)).changed;
  }

  /**
   * Declares pools and resources, all or none; it needs the role `admin`. The server's file takes
   * precedence, and an operator's resizes and pauses stay.
   */
  async declareCapacity(capacity: Capacity, options: CallOptions = {}): Promise<CapacityChanges> {
    checkFields(capacity, CAPACITY);
    const request = {
      pools: (capacity.pools ?? []).map(writePool),
      resources: (capacity.resources ?? []).map(writeResource),
      removePools: [...(capacity.removePools ?? [])],
      removeResources: [...(capacity.removeResources ?? [])],
      keepExisting: capacity.keepExisting ?? false,
    };
    const done = await this.call(AdminService.declareCapacity, request, options);
    return { pools: done.changedPools, resources: done.changedResources, warnings: done.warnings };
  }
}
