"""Streams of changes, of one Raft group or of many: where a watch begins, resumes and ends."""
