"""Publish a job, in three packages that follow the path of a row.

``command`` runs in the user's command, and ``node`` in the publisher's node. Neither imports the
node's assembly. ``records`` has the request and the files that both share.
"""
