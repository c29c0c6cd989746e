"""Who is alive, and who may go on serving when etcd is silent."""
