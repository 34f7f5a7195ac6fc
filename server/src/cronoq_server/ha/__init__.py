"""High availability: leader election and failover among the replicas of a store.

Nothing here knows which store it is, nor how calls arrive.
"""

from cronoq_server.ha.leadership import Keeper, TermSettings
from cronoq_server.ha.replica import Outcome, Replica, ReplicaSettings, Stage

__all__ = ["Keeper", "Outcome", "Replica", "ReplicaSettings", "Stage", "TermSettings"]
