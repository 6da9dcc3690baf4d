"""The weaker promises by their definitions: try every set of committed transactions, every order and every source."""

from itertools import combinations, permutations, product

from dkv_harness.history.events import EventType


def micros(operation):
    if operation.f == "cas":
        return [["r", operation.key, operation.value[0]], ["w", operation.key, operation.value[1]]]
    if operation.f != "txn":
        return [[operation.f[0], operation.key, operation.result if operation.f == "read" else operation.value]]
    return operation.result if operation.known else [each for each in operation.value if each[0] != "r"]


def apply(state, steps):
    """The state afterwards, and the steps with what they read."""
    state, told = dict(state), []
    for f, key, value in steps:
        if f != "r":
            state[key] = value if f == "w" else [*state.get(key, []), value]
        told.append([f, key, state.get(key) if f == "r" else value])
    return state, told


def kept(operations) -> set[str]:
    sure = [each for each in operations if each.known]
    unsure = [each for each in operations if each.type is EventType.INFO]
    sets = ([*sure, *more] for size in range(len(unsure) + 1) for more in combinations(unsure, size))
    return {promise for committed in sets for order in permutations(committed) for promise in kept_by(order)}


def in_session(first, second):
    return first.process == second.process and first.returned < second.invoked


def kept_by(order):
    steps, states = [micros(each) for each in order], [{}]
    for its in steps:
        states.append(apply(states[-1], its)[0])
    writes = [{key for f, key, _ in its if f != "r"} for its in steps]
    fits = [[at for at in range(t + 1) if apply(states[at], its)[1] == its] for t, its in enumerate(steps)]
    pairs = list(combinations(range(len(order)), 2))
    backwards = [(a, b) for a, b in pairs if in_session(order[b], order[a])]
    if all(t in ats for t, ats in enumerate(fits)):
        yield "serializable"
        yield from ["sequential"] * (not backwards)
        yield from ["linearizable"] * all(order[b].returned > order[a].invoked for a, b in pairs)
    if all(ats and not any(writes[t] & other for other in writes[ats[-1] : t]) for t, ats in enumerate(fits)):
        yield "snapshot-isolation"
    by_key = not any({each[1] for each in steps[a]} & {each[1] for each in steps[b]} for a, b in backwards)
    for chosen in product(*possible_sources(steps, states, writes)):
        yield "read-committed"
        reads = [read for read in chosen if read]
        missed = [(t, key, w) for t, key, source in reads for w in range(source + 1, t) if key in writes[w]]
        if by_key and not any(in_session(order[w], order[t]) for t, _, w in missed):
            yield "read-your-writes"
        if by_key and not any(
            in_session(order[a[0]], order[b[0]]) and a[1] == b[1] and a[2] > b[2] for a, b in permutations(reads, 2)
        ):
            yield "monotonic-reads"
        causes = {(a, b) for a, b in pairs if in_session(order[a], order[b])}
        for t, key, source in reads:
            is_list = isinstance(states[source + 1].get(key), list)
            causes |= {(w, t) for w in range(source + 1) if w == source or (is_list and key in writes[w])}
        for _ in order:
            causes |= {(a, d) for a, b in causes for c, d in causes if b == c}
        if not backwards and not any((w, t) in causes for t, _, w in missed):
            yield "causal"


def possible_sources(steps, states, writes):
    """For each read, triples of reader, key and source (-1 is the beginning). None is a read of an own write."""
    for t, its in enumerate(steps):
        for place, (f, key, value) in enumerate(its):
            if f == "r":
                sources = [-1, *(w for w in range(t) if key in writes[w])]
                before = [each[0] for each in its[:place] if each[1] == key]
                sources = sources[-1:] if {"w", "append"} & set(before) else sources
                right = [w for w in sources if apply(states[w + 1], its[:place])[0].get(key) == value]
                yield [None if "w" in before else (t, key, w) for w in right]
