"""Keeps old import paths working: the clock of locks, ``now``, and the classes that version 0.9 defined here."""

from dkv.client.locking.lock_objects import AsyncLock, BaseLock, Election, Lock
from dkv.client.locking.locks import Holder, LockState, Revocation, now

__all__ = ["AsyncLock", "BaseLock", "Election", "Holder", "Lock", "LockState", "Revocation", "now"]
