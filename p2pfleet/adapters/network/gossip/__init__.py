"""Announcements over GossipSub 1.1. ``announcements`` has the theory."""
