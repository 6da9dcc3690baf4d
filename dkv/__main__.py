"""``python -m dkv`` and the command ``dkv``."""

import gc


def main() -> None:
    """Run ``dkv``, without collecting garbage during its imports. That would take a fifth of a short command's time."""
    gc.disable()  # ``program`` enables it again.
    from dkv.cli import main as command

    command.main()


if __name__ == "__main__":
    main()
