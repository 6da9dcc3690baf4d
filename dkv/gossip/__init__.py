"""Cluster membership by gossip. It speaks memberlist's and Serf's wire protocols, so HashiCorp's agents can join."""
