"""The sockets that a node listens on, and the handlers of the requests that arrive there."""
