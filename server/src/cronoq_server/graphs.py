"""Finds the cycles in a directed graph."""

from __future__ import annotations


def components(edges: list[list[int]]) -> dict[int, int]:
    """The strongly connected component of each node, by Kosaraju's algorithm."""
    finished: list[int] = []
    seen: set[int] = set()
    stack = [(-1, iter(range(len(edges))))]
    while stack:
        node = next((one for one in stack[-1][1] if one not in seen), None)
        if node is None:
            finished.append(stack.pop()[0])
        else:
            seen.add(node)
            stack.append((node, iter(edges[node])))
    sources: list[list[int]] = [[] for _ in edges]
    for source, targets in enumerate(edges):
        for target in targets:
            sources[target].append(source)
    component: dict[int, int] = {}
    for root in reversed(finished[:-1]):
        waiting = [root]
        while waiting:
            if (current := waiting.pop()) not in component:
                component[current] = root
                waiting += sources[current]
    return component
