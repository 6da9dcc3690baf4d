"""Root tokens, a policy that asks for them, and a token with few rights."""

from dkv.api.guard import Policy

ROOTS = ("r" * 20, "s" * 20)
ROOT = {"Authorization": f"Bearer {ROOTS[0]}"}


def policy(**more):
    return Policy(root_tokens=lambda: ROOTS, **more)


async def shop(edge):
    made = await edge.ask("PUT", "/v1/tokens/shop", {"read": ["r/"], "write": ["w/"]}, **ROOT)
    return {"Authorization": f"Bearer {made.body['token']}"}
