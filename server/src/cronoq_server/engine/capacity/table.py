"""The table of pools and resources: what is configured, resized, and pending."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final

from cronoq_server.engine.capacity.bucket_levels import BucketLevels
from cronoq_server.engine.core.records import Pool
from cronoq_server.engine.core.timers import ExpiryList
from cronoq_server.engine.model import (
    Duration,
    EngineSettings,
    Instant,
    PoolSettings,
    ResourceSettings,
    TaskSpec,
)
from cronoq_server.engine.mutations import ResourceResized
from cronoq_server.engine.placement import NANO, Placement, PoolRules, ResourceRules, Resources

WEIGHT_ONE = 1_000_000_000
"""What a tenant of weight 1 weighs in placement, which wants whole numbers."""


class Capacity:
    """Pools and resources, and the placement that is built on them.

    Attributes:
        pools: By name, including those that only recovered tasks still name.
        configured: The rules of each resource as the configuration has them.
        overrides: Resizes made at run time, by resource or value.
        orphans: Resources that tasks use and the configuration lacks.
        placeholders: Those of them whose rules this leader has never known.
        bucket_levels: The token buckets whose levels are stored.
        declared_pools: What applications have declared, whether or not it is in effect.
        declared_resources: Likewise.
        removals: The number of each remembered removal of a declaration, by the key of its row.
        paused_kinds: Pool and name of each paused kind, also of pools that do not exist now.
    """

    def __init__(self, settings: EngineSettings, leases: Callable[[Duration], ExpiryList]) -> None:
        """`leases` gives the list of lease deadlines for a TTL."""
        self._leases = leases
        self._pools = {pool.name: Pool(pool, leases(pool.lease_ttl)) for pool in settings.pools}
        self._configured = {each.name: resource_rules(each) for each in settings.resources}
        self._overrides: dict[str, ResourceResized] = {}
        self._placeholders: dict[str, None] = {}
        self._orphans: dict[str, None] = {}
        self._dormant_pauses: set[str] = set()
        self._dormant_resizes: dict[str, ResourceResized] = {}
        self._declared_pools: dict[str, PoolSettings] = {}
        self._declared_resources: dict[str, ResourceSettings] = {}
        self._removals: dict[str, int] = {}
        self._paused_kinds: dict[tuple[str, str], None] = {}
        self._pending = 0
        self._steady: tuple[Pool, ...] = ()
        self.pools: Final[Mapping[str, Pool]] = self._pools
        self.configured: Final[Mapping[str, ResourceRules]] = self._configured
        self.overrides: Final[Mapping[str, ResourceResized]] = self._overrides
        self.orphans: Final[Mapping[str, None]] = self._orphans
        self.placeholders: Final[Mapping[str, None]] = self._placeholders
        self.declared_pools: Final[Mapping[str, PoolSettings]] = self._declared_pools
        self.declared_resources: Final[Mapping[str, ResourceSettings]] = self._declared_resources
        self.removals: Final[Mapping[str, int]] = self._removals
        self.paused_kinds: Final[Mapping[tuple[str, str], None]] = self._paused_kinds
        self.resources: Final = Resources(tuple(self._configured.values()))
        self.bucket_levels: Final = BucketLevels(self.resources)
        self.placement: Final = Placement(list(map(_pool_rules, settings.pools)), self.resources)

    @property
    def pending(self) -> int:
        """Pending tasks over all pools."""
        return self._pending

    @property
    def is_sampling_suspended(self) -> bool:
        """Whether the autoscalers need no sample before the next step."""
        return bool(self._steady)

    def suspend_sampling(self) -> None:
        """Notes that time alone changes the load of no pool."""
        self._steady = tuple(self._pools.values())

    def resume_sampling(self, mono: Instant) -> None:
        """Brings the autoscalers to where the omitted samples would have."""
        for pool in self._steady:
            pool.autoscaler.skip_samples(mono)
        self._steady = ()

    def count_pending(self, pool: Pool, change: int) -> None:
        """Notes that a pool has so many more pending tasks."""
        pool.pending += change
        self._pending += change

    def has_pool(self, name: str) -> bool:
        """Whether the configuration has this pool."""
        pool = self._pools.get(name)
        return pool is not None and pool.configured

    def rules_in_use(self, name: str) -> ResourceRules | None:
        """Those of a resource that is configured, declared or removed since the term began."""
        return None if name in self.placeholders else self.resources.configured(name)

    def add_pool(self, settings: PoolSettings) -> Pool:
        """Adds a pool that is not in the table."""
        pool = self._create(settings)
        if settings.name in self._dormant_pauses:
            self.restore_pause(settings.name)
        return pool

    def _create(self, settings: PoolSettings) -> Pool:
        pool = self._pools[settings.name] = Pool(settings, self._leases(settings.lease_ttl))
        self.placement.add_pool(_pool_rules(settings))
        for pool_name, kind in self._paused_kinds:
            if pool_name == settings.name:
                self.placement.set_kind_paused(pool_name, kind, paused=True)
        return pool

    def configure_orphan(self, settings: PoolSettings) -> None:
        """Gives a pool that only recovered tasks name its rules; none of them may be queued."""
        self._pools[settings.name].configure(settings, self._leases(settings.lease_ttl))
        self.placement.set_rules(_pool_rules(settings))
        if settings.name in self._dormant_pauses:
            self.restore_pause(settings.name)

    def restore_pause(self, name: str) -> None:
        """Applies a stored pause, now or when a reload adds its pool."""
        if self.has_pool(name):
            self._pools[name].paused = True
            self.placement.set_paused(name, paused=True)
        else:
            self._dormant_pauses.add(name)

    def set_kind_paused(self, pool: str, kind: str, paused: bool) -> None:
        """Pauses or resumes a kind, now or when its pool is added."""
        if paused:
            self._paused_kinds[pool, kind] = None
        else:
            del self._paused_kinds[pool, kind]
        if pool in self._pools:
            self.placement.set_kind_paused(pool, kind, paused)

    def declare(self, settings: PoolSettings | ResourceSettings) -> None:
        """Notes the declaration of a pool or resource, without applying it."""
        if isinstance(settings, PoolSettings):
            self._declared_pools[settings.name] = settings
        else:
            self._declared_resources[settings.name] = settings

    def undeclare(self, settings: PoolSettings | ResourceSettings) -> None:
        """Forgets the declaration of a pool or resource."""
        if isinstance(settings, PoolSettings):
            del self._declared_pools[settings.name]
        else:
            del self._declared_resources[settings.name]

    def note_removal(self, key: str, number: int) -> None:
        """Remembers that a declaration was removed."""
        self._removals[key] = number

    def forget_removal(self, key: str) -> None:
        """Undoes `note_removal`, if it was called."""
        self._removals.pop(key, None)

    def add_resource(self, rules: ResourceRules) -> None:
        """Configures a resource, unless there is one of its name."""
        if self.resources.configured(rules.name) is None:
            self._configured[rules.name] = rules
            self.resources.add(rules)

    def keep_orphan(self, spec: TaskSpec) -> None:
        """Makes room for a recovered task whose pool or resources are no longer configured."""
        if spec.pool not in self._pools:
            self._create(PoolSettings(spec.pool)).configured = False
        for name, _ in spec.resources:
            if self.resources.rules_of(self.resources.account_name(name)) is None:
                self._orphans[name] = self._placeholders[name] = None
                self.resources.add(ResourceRules(name, 0))

    def replace_placeholder(self, name: str, rules: ResourceRules) -> None:
        """Lets a name that no demand refers to fall under its configured rules."""
        del self._orphans[name], self._placeholders[name]
        self.resources.remove(name)
        self.add_resource(rules)

    def set_configured(self, rules: Iterable[ResourceRules]) -> None:
        """Takes the resources of a reloaded configuration; those that it lacks become orphans."""
        wanted = {each.name: each for each in rules}
        self._orphans.update(dict.fromkeys(name for name in self._configured if name not in wanted))
        self._configured.clear()
        self._configured.update(wanted)

    def readmit(self, name: str) -> None:
        """Lets new tasks use a resource that is configured again."""
        self._orphans.pop(name, None)

    def largest_request(self, name: str, rules: ResourceRules) -> int:
        """Returns the most that a task may ask of a resource or value, whose rules are given.

        A resize is temporary, so a task that fits the configured size, or any size since, waits.
        """
        configured = self._configured.get(rules.name, rules)
        resizes = (self._overrides.get(name), self._overrides.get(rules.name))
        sizes = [
            each.burst if each.permits is None else each.permits for each in (rules, configured)
        ]
        return max(*sizes, *map(largest_size, filter(None, resizes)))

    def override(self, resized: ResourceResized) -> None:
        """Notes a resize."""
        self._overrides[resized.name] = resized
        self._dormant_resizes.pop(resized.name, None)

    def keep_dormant(self, resized: ResourceResized) -> None:
        """Notes a stored resize of a resource that is not configured."""
        self._dormant_resizes[resized.name] = resized

    def take_dormant(self, values: Container[str] | None = None) -> list[ResourceResized]:
        """Removes and returns the dormant resizes of these values, or all of them."""
        dormant = self._dormant_resizes
        names = [name for name in dormant if values is None or _is_of(dormant[name], values)]
        return [self._dormant_resizes.pop(name) for name in names]

    def take_override(self, name: str) -> ResourceResized | None:
        """Removes and returns a resize, if there is one."""
        return self._overrides.pop(name, None)


def _is_of(resized: ResourceResized, values: Container[str]) -> bool:
    """Whether one of these values was resized; an old row does not name its resource."""
    return ends_in_value(resized.name, values, resized.resource)


def ends_in_value(name: str, values: Container[str], resource: str = "") -> bool:
    """Whether a name has one of these values. Without its resource, any colon may start that."""
    return any(
        letter == ":" and resource in ("", name[:at]) and name[at + 1 :] in values
        for at, letter in enumerate(name)
    )


def largest_size(resized: ResourceResized) -> int:
    """Returns the most permits or burst of a resize and those that it replaced."""
    return max(resized.permits, resized.burst, resized.earlier_max)


def _pool_rules(settings: PoolSettings) -> PoolRules:
    weights = {
        tenant: max(1, round(weight * WEIGHT_ONE)) for tenant, weight in settings.tenant_weights
    }
    return PoolRules(settings.name, settings.fair_share, weights, WEIGHT_ONE, settings.max)


def resource_rules(settings: ResourceSettings) -> ResourceRules:
    """Converts a configured resource to placement's rules."""
    if settings.kind == "token_bucket":
        rate = max(1, round(settings.rate * NANO)) if settings.rate else 0
        return ResourceRules(settings.name, None, rate, settings.burst, settings.per_value)
    return ResourceRules(settings.name, settings.permits, per_value=settings.per_value)
