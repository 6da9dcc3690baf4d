"""``dkv-harness scenario`` runs an operator's procedure under load and judges it: upgrade, restore or recovery."""
