"""``dkv-harness scenario`` does an operator's procedure under load and judges it: upgrade, restore or recovery."""
