"""SGLang's plugin beside a version of LMCache that it does not know."""

from types import SimpleNamespace

from p2pkv.adapters.sglang import loading
from p2pkv.adapters.wrapped_connectors import CAPABILITY, UNSHARED


def test_a_connector_that_cannot_be_wrapped_only_misses():
    class WithoutSubmitStore:
        _req_client = SimpleNamespace(
            get_experimental=lambda: SimpleNamespace(result=lambda timeout: [CAPABILITY])
        )

        def submit_lookup(self, tokens, *, cache_salt):
            return cache_salt

    connector = WithoutSubmitStore()
    loading._wrap_lmcache(SimpleNamespace(tree_cache=SimpleNamespace(lmcache_connector=connector)))
    assert connector.submit_lookup([1, 2], cache_salt="") == UNSHARED
