"""``p2pkv init``, ``p2pkv join`` and ``p2pkv leave`` make a cluster of real hosts.

``commands`` has their options, and ``joining`` and ``leaving`` have their steps. ``changing`` has
those of a second run, before which ``restarting`` checks that the node can start again. The other
modules serve those steps: ``requirements`` checks the host, ``installation`` knows a host's files
and accounts, ``settings`` writes the settings, and ``services`` runs etcd and the node, under
systemd or in the background.
``own_etcd`` installs the cluster's etcd, ``taking_over`` moves it, and ``credentials`` decides who
gets into it.
"""
