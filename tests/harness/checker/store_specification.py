"""The plain specification of transactions, scans and prefix deletions, and random operations for it."""

KEYS = ("a1", "a2", "b")


def run(state, f, value):
    if f == "scan":
        keys = [key for key in sorted(state) if key.startswith(value["prefix"]) and key > value.get("after", "")]
        return state, [[key, state[key]] for key in keys[: value.get("limit")]]
    if f == "delete-prefix":
        rest = {key: state[key] for key in state if not key.startswith(value)}
        return rest, len(state) - len(rest)
    succeeded = all(holds(state.get(key), relation, to) for key, relation, to in value.get("compare", ()))
    state, results = dict(state), []
    for command, key, *new in value.get("then" if succeeded else "else", ()):
        if command == "w":
            results.append(state.update({key: new[0]}))
        else:
            results.append(state.get(key) if command == "r" else state.pop(key, None) is not None)
    return state, {"succeeded": succeeded, "results": results}


def holds(value, relation, to):
    if relation in "<>":
        return value is not None and (value < to if relation == "<" else value > to)
    return (value == to) == (relation == "=")


def draw(rng):
    def branch():
        keys = rng.choices(KEYS, k=rng.randint(0, 3))
        return [rng.choice((["r", key], ["d", key], *[["w", key, rng.randrange(4)]] * 2)) for key in keys]

    kind, prefix = rng.random(), rng.choice(("", "a"))
    if kind < 0.25:
        return "scan", {"prefix": prefix, "after": rng.choice(("", "", "a1")), "limit": rng.randint(1, 4)}
    if kind < 0.35:
        return "delete-prefix", prefix
    relations = [("=", None), ("!=", None), *((each, rng.randrange(4)) for each in ("=", "!=", "<", ">"))]
    compare = [[rng.choice(KEYS), *rng.choice(relations)] for _ in range(rng.randint(0, 2))]
    return "txn", {"compare": compare, "then": branch(), "else": branch()}
