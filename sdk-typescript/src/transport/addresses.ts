/**
 * Begins each connection at a random address of the endpoint's name. In the resolver's order, a
 * standby at the first address would get every connection (RR-08).
 *
 * grpc-js has `shuffleAddressList` for this, but its shuffle never moves the second address to the
 * front.
 */

import { experimental } from "@grpc/grpc-js";

const NAME = "cronoq_pick_any";

type Update = Parameters<experimental.LoadBalancer["updateAddressList"]>;

class PickAny extends experimental.ChildLoadBalancerHandler {
  override updateAddressList(...[found, , ...rest]: Update): boolean {
    const pickFirst = experimental.parseLoadBalancingConfig({ pick_first: {} });
    const rotated = found.ok ? { ...found, value: rotate(found.value) } : found;
    return super.updateAddressList(rotated, pickFirst, ...rest);
  }
}

function rotate<T>(items: T[]): T[] {
  const start = Math.floor(Math.random() * items.length);
  return [...items.slice(start), ...items.slice(0, start)];
}

class PickAnyConfig implements experimental.TypedLoadBalancingConfig {
  static createFromJson(): PickAnyConfig {
    return new PickAnyConfig();
  }

  getLoadBalancerName(): string {
    return NAME;
  }

  toJsonObject(): object {
    return { [NAME]: {} };
  }
}

/** Registers the policy, and returns the service config that selects it. */
export function pickAnyConfig(): string {
  experimental.registerLoadBalancerType(NAME, PickAny, PickAnyConfig);
  return JSON.stringify({ loadBalancingConfig: [new PickAnyConfig().toJsonObject()] });
}
