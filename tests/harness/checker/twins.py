"""``python -m tests.harness.checker.twins FIRST COUNT``: the comparisons with a brute force, on more seeds."""

import argparse

from tests.harness.checker import test_machines, test_promises, test_store


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("count", type=int, help="histories of each kind; some hundreds at least")
    arguments = parser.parse_args()
    seeds = range(arguments.first, arguments.first + arguments.count)
    test_store.test_verdicts_and_explanations_agree_with_a_brute_force(seeds)
    print(f"store: {len(seeds)} histories agree", flush=True)
    for case in test_machines.CASES:
        test_machines.test_verdicts_agree_with_a_brute_force(case, seeds)
        print(f"{case}: {len(seeds)} histories agree", flush=True)
    for kind in test_promises.KINDS:
        test_promises.test_the_verdict_for_each_consistency_level_agrees_with_its_definition(kind, seeds)
        print(f"promises, {kind}: {len(seeds)} histories agree", flush=True)


if __name__ == "__main__":
    main()
