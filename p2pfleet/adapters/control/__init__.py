"""The local control socket, which connects the command line to a running node.

A Unix stream socket (mode 0600) in the data folder. Each request and reply is one line of JSON.
"""
