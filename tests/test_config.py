"""Where configuration comes from, and what is refused: always field, value and what is allowed."""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from p2pkv.client import client_config
from p2pkv.cluster.etcd.channels import Channels, _read_files
from p2pkv.config import (
    CacheConfig,
    ClientConfig,
    EtcdConfig,
    GiB,
    KiB,
    Limits,
    MiB,
    NodeConfig,
    build,
    config_sources,
    config_syntax,
    load,
    local,
    parse_size,
    replace,
)
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.host import local_state

SEEDS = {"seeds": ["tcp://a:1"]}


def file(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "p2pkv.toml"
    path.write_text(text)
    return path


# --- where a value comes from


@pytest.mark.parametrize(
    ("flags", "environ", "toml", "expected"),
    [
        ({"weight": 4.0}, {"P2PKV_WEIGHT": "3"}, "weight = 2", 4.0),
        ({"weight": None}, {"P2PKV_WEIGHT": "3"}, "weight = 2", 3.0),
        ({}, {"P2PKV_WEIGHT": "3"}, "weight = 2", 3.0),
        ({}, {}, "weight = 2", 2.0),
        ({}, {}, "", 1.0),
    ],
)
def test_flags_beat_the_environment_beats_the_file_beats_the_default(
    tmp_path: Path, flags: Any, environ: Any, toml: str, expected: float
) -> None:
    assert load(NodeConfig, flags, file(tmp_path, toml), environ).weight == expected


def test_precedence_goes_field_by_field_also_in_tables(tmp_path: Path) -> None:
    path = file(tmp_path, '[etcd]\nuser = "file"\npassword = "file"\nsession_ttl_s = 7\n')
    environ = {"P2PKV_ETCD__PASSWORD": "environment", "P2PKV_ETCD__SESSION_TTL_S": "8"}
    etcd = load(NodeConfig, {"etcd.session_ttl_s": 9}, path, environ).etcd
    assert (etcd.user, etcd.password, etcd.session_ttl_s) == ("file", "environment", 9)


def test_the_environment_of_the_process_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PKV_CLUSTER", "c7")
    assert load(NodeConfig, {}).cluster == "c7"
    assert os.environ["P2PKV_CLUSTER"] == "c7"


def test_unknown_environment_variables_are_reported_with_a_suggestion(caplog: Any) -> None:
    environ = {
        "P2PKV_ETCD": "/bin/etcd",
        "P2PKV_ETCD_ENDPOINT": "x",
        "P2PKV_WEIGHT__X": "1",
        "HOME": "/",
        "p2pkv_clusters": "x",
    }
    assert load(NodeConfig, {}, None, environ) == build(NodeConfig, {})
    assert load(ClientConfig, SEEDS, None, environ) == build(ClientConfig, SEEDS)
    said = [record.getMessage() for record in caplog.records]
    assert len(said) == 3
    assert "P2PKV_ETCD_ENDPOINT matches no setting" in said[0]
    assert said[0].endswith("did you mean P2PKV_ETCD__ENDPOINTS?")
    assert said[2].endswith("did you mean P2PKV_CLUSTER?")


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("P2PKV_CONTROL_PORT", "tcp://10.0.0.1:7000"),
        ("P2PKV_CONTROL_SERVICE_HOST", "10.0.0.1"),
        ("P2PKV_CONTROL_PORT_7000_TCP_ADDR", "10.0.0.1"),
        ("P2PKV_SERVICE_PORT_DATA", "7000"),
        ("P2PKV_PORT", "udp://10.0.0.1:7"),
        ("P2PKV_ETCD_PORT_2379_TCP", "tcp://10.0.0.1:2379"),
    ],
)
def test_kubernetes_service_variables_are_ignored_silently(
    variable: str, value: str, caplog: Any
) -> None:
    assert load(NodeConfig, {}, None, {variable: value}) == build(NodeConfig, {})
    assert not caplog.records


def test_the_error_for_an_invalid_value_names_its_variable_or_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^control_port = 'x': .* \(from P2PKV_CONTROL_PORT\)$"):
        load(NodeConfig, {}, None, {"P2PKV_CONTROL_PORT": "x"})
    path = file(tmp_path, "reset_after_s = 5\n")
    with pytest.raises(ConfigError, match=r"reset_after_s = 5.0: .*\(from .*p2pkv\.toml\)"):
        load(NodeConfig, {}, path, {})
    path = file(tmp_path, 'memory_limit = "1GiB"\n')
    with pytest.raises(ConfigError, match=r"p2pkv\.toml.*did you mean `memory_limit_bytes`"):
        load(NodeConfig, {}, path, {})


# --- a program, its environment, and the file of its host


def test_config_constructors_read_the_environment_and_the_config_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    host = 'zone = "b"\ntimeout_s = "200ms"\nlookup_timeout_s = 2\nseeds = ["tcp://a:1"]\n'
    path = file(tmp_path, host + '[etcd]\nendpoints = ["http://a:2379"]\nuser = "me"\n')
    monkeypatch.setenv("P2PKV_CONFIG", str(path))
    monkeypatch.setenv("P2PKV_WEIGHT", "3")
    node = NodeConfig(node_id="n")
    assert (node.zone, node.weight, node.node_id) == ("b", 3.0, "n")
    assert node.etcd == EtcdConfig(endpoints=("http://a:2379",), user="me")
    client = ClientConfig()  # nodes need etcd, clients take the seeds
    assert (client.timeout_s, client.seeds, client.etcd) == (0.2, ("tcp://a:1",), None)
    assert ClientConfig(etcd=EtcdConfig()).seeds == ()
    assert CacheConfig().lookup_timeout_s == 2
    assert config_sources.origins(node) == {
        "node_id": "",
        "weight": "P2PKV_WEIGHT",
        "zone": str(path),
        "etcd.endpoints": str(path),
        "etcd.user": str(path),
    }


def test_replace_and_pickle_preserve_the_origins_of_settings() -> None:
    config = replace(load(NodeConfig, {}, None, {"P2PKV_WEIGHT": "3"}), zone="z")
    assert config_sources.origins(config)["weight"] == "P2PKV_WEIGHT"
    assert "bucket_count" not in config_sources.origins(config)
    assert config_sources.origins(pickle.loads(pickle.dumps(config))) == config_sources.origins(
        config
    )


def test_a_file_that_the_environment_names_must_be_there() -> None:
    with pytest.raises(ConfigError, match=r"file '/nowhere.toml': .*\(from P2PKV_CONFIG\)"):
        load(NodeConfig, {}, None, {"P2PKV_CONFIG": "/nowhere.toml"})
    assert load(NodeConfig, {}, None, {"P2PKV_CONFIG": ""}) == load(NodeConfig, {}, None, {})


@pytest.mark.parametrize(
    ("flags", "environ", "way"),
    [
        ({"seeds": "tcp://a:1"}, {"P2PKV_ETCD__ENDPOINTS": "http://e:1"}, "seeds"),
        ({"etcd.endpoints": "http://a:1"}, {"P2PKV_SEEDS": "tcp://a:1"}, "etcd"),
        ({}, {"P2PKV_SEEDS": "tcp://a:1", "P2PKV_ETCD__USER": "me"}, "seeds"),
        ({}, {"P2PKV_SEEDS": "", "P2PKV_ETCD__USER": "me"}, "etcd"),
        ({}, {}, "etcd"),
    ],
)
def test_a_client_chooses_seeds_or_etcd_by_source_precedence(
    flags: Any, environ: Any, way: str
) -> None:
    config = load(ClientConfig, flags, None, environ)
    assert (config.etcd is None, bool(config.seeds)) == (way == "seeds", way == "seeds")


def test_a_running_local_cluster_supplies_the_default_etcd_endpoints(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    lock = local_state.Lock.take("c")
    assert lock is not None
    local_state.write(local_state.LocalState("c", 1, ("http://127.0.0.1:4",)))
    assert local_state.clusters() == ["c"]
    for config in (ClientConfig(cluster="c"), NodeConfig(cluster="c")):
        assert config.etcd is not None
        assert config.etcd.endpoints == ("http://127.0.0.1:4",)
        assert "p2pkv up" in config_sources.origins(config)["etcd.endpoints"]
    assert NodeConfig().etcd == EtcdConfig()
    lock.release()
    assert NodeConfig(cluster="c").etcd == EtcdConfig()


def test_secrets_are_in_no_message_and_no_representation() -> None:
    etcd = {"password": "hunter2", "endpoints": ["http://me:hunter2@a:1"]}
    assert "hunter2" not in repr(EtcdConfig(**etcd))
    for wrong in ({"user": 5}, {"endpoint": 1}, {"password": ["hunter2"]}, {"endpoints": [5]}):
        with pytest.raises(ConfigError) as caught:
            build(NodeConfig, {"etcd": {**etcd, **wrong}})
        assert "hunter2" not in str(caught.value)


def test_path_objects_and_numpy_numbers_are_accepted() -> None:
    config = NodeConfig(bucket_count=np.int64(8), etcd=EtcdConfig(ca_file=Path("ca.pem")))
    assert (config.bucket_count, config.etcd.ca_file) == (8, "ca.pem")


def test_the_client_reads_the_same_environment() -> None:
    environ = {
        "P2PKV_ETCD__ENDPOINTS": "http://a:1,http://b:2",
        "P2PKV_TIMEOUT_S": "1.5",
        "P2PKV_BUCKET_COUNT": "8",
    }
    config = load(ClientConfig, {}, None, environ)
    assert config.etcd is not None
    assert config.etcd.endpoints == ("http://a:1", "http://b:2")
    assert config.timeout_s == 1.5


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    missing = tmp_path / "missing.toml"
    with pytest.raises(ConfigError, match=r"missing\.toml.*No such file"):
        load(NodeConfig, {}, missing, {})
    with pytest.raises(ConfigError, match="is not TOML"):
        load(NodeConfig, {}, file(tmp_path, "weight = = 2"), {})
    (tmp_path / "binary").write_bytes(b'zone = "\x81"')
    with pytest.raises(ConfigError, match=r"binary.*save it as UTF-8"):
        load(NodeConfig, {}, tmp_path / "binary", {})


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]
)
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_file_is_read_in_common_encodings_and_line_endings(
    tmp_path: Path, encoding: str, end: str
) -> None:
    path = tmp_path / "p2pkv.toml"
    path.write_bytes(f'# Groß{end}zone = "Süd"{end}weight = 2{end}'.encode(encoding))
    config = load(NodeConfig, {}, path, {})
    assert (config.zone, config.weight) == ("Süd", 2.0)


@pytest.mark.parametrize(
    ("field", "text", "value"),
    [
        ("drain_timeout_s", "2m", 120.0),
        ("slow_s", "500 ms", 0.5),
        ("slow_s", "1.5", 1.5),
        ("insecure", "yes", True),
        ("insecure", "OFF", False),
        ("move_bytes_per_s", "1MiB/s", MiB),
        ("zone", "on", "on"),
        ("bucket_count", " 64 ", 64),
        ("drain_timeout_s", "1d", 86400.0),
        ("slow_s", ".5sec", 0.5),
        ("cluster", '"prod"', "prod"),
        ("memory_limit_bytes", "'2g'", 2 * GiB),
        ("host", "'a' or 'b'", "'a' or 'b'"),
    ],
)
def test_environment_values_may_have_units_quotes_and_boolean_words(
    field: str, text: str, value: Any
) -> None:
    config = load(NodeConfig, {}, None, {f"P2PKV_{field.upper()}": text})
    assert getattr(config, field) == value


@pytest.mark.parametrize("text", ['["/a", "/b"]', "[/a, /b]", '"/a,/b"', "'/a', '/b'"])
def test_a_bracketed_or_quoted_disk_path_list_is_parsed_as_a_list(text: str) -> None:
    environ = {"P2PKV_DISK_PATH": text, "P2PKV_DISK_LIMIT": "1g"}
    assert load(NodeConfig, {}, None, environ).disk_path == ("/a", "/b")


@pytest.mark.parametrize(
    ("variable", "value", "meant"),
    [
        ("P2PKV_ETCD", "http://a:2379", "ETCD__ENDPOINTS"),
        ("P2PKV_SEED", "tcp://a:1", "SEEDS"),
        ("P2P_KV_CLUSTER", "c", "CLUSTER"),
        ("P2PKVCLUSTER", "c", "CLUSTER"),
        ("P2PKV_REPLICAS", "2", "REPLICATION_FACTOR"),
        ("P2PKV_KEY", "k", "KEY_FILE"),
    ],
)
def test_a_misspelled_variable_is_reported_with_a_suggestion(
    caplog: Any, variable: str, value: str, meant: str
) -> None:
    load(NodeConfig, {}, None, {variable: value})
    (said,) = caplog.messages
    assert variable in said
    assert said.endswith(f"did you mean P2PKV_{meant}?")


def test_an_empty_file_is_reported(tmp_path: Path, caplog: Any) -> None:
    load(NodeConfig, {}, file(tmp_path, ""), {})
    assert "p2pkv.toml' sets nothing" in caplog.text


def test_a_client_s_arguments_name_its_endpoints_in_every_form(caplog: Any) -> None:
    def etcd_of(endpoints: Any, etcd: EtcdConfig | None = None) -> Any:
        return client_config(endpoints, None, etcd, 5.0).etcd

    assert etcd_of("http://a:1, http://b:1").endpoints == ("http://a:1", "http://b:1")
    with_login = etcd_of(["http://a:1"], EtcdConfig(user="me"))
    assert (with_login.endpoints, with_login.user) == (("http://a:1",), "me")
    assert not caplog.messages
    assert etcd_of("http://a:1", EtcdConfig(endpoints=("http://b:1",))).endpoints == ("http://b:1",)
    assert "etcd_endpoints is ignored" in caplog.text
    with pytest.raises(ConfigError, match="endpoints = 2379"):
        etcd_of(2379)


def test_a_secret_given_as_a_user_name_or_path_is_redacted() -> None:
    assert "hunter2" not in repr(EtcdConfig(user="root:hunter2"))
    pem = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----"
    with pytest.raises(ConfigError, match=r"etcd\.key_file = '\*\*\*'") as as_path:
        Channels(EtcdConfig(endpoints=("https://a:1",), cert_file=__file__, key_file=pem))
    with pytest.raises(ConfigError, match=r"its path.*P2PKV_CONFIG") as as_file:
        load(NodeConfig, {}, None, {"P2PKV_CONFIG": 'etcd.password = "hunter2"'})
    assert "hunter2" not in f"{as_path.value}{as_file.value}"


def test_a_tilde_in_a_certificate_path_is_expanded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    file(tmp_path, "no certificate")
    with pytest.raises(ConfigError, match=r"must hold certificates.*NO_CERTIFICATE"):
        Channels(EtcdConfig(endpoints=("HTTPS://a:1",), ca_file="~/p2pkv.toml"))


# --- texts become values


@pytest.mark.parametrize("field", ["etcd.endpoints"])
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("http://a:1", ("http://a:1",)),
        ("http://a:1,http://b:2", ("http://a:1", "http://b:2")),
        ("http://a:1,", ("http://a:1",)),
        (["http://a:1", "http://[::1]:2"], ("http://a:1", "http://[::1]:2")),
    ],
)
def test_lists_of_endpoints(field: str, value: Any, expected: tuple[str, ...]) -> None:
    assert load(NodeConfig, {field: value}, None, {}).etcd.endpoints == expected


@pytest.mark.parametrize("text", ["tcp://a:1,tcp://[::1]:2", "tcp://a:1"])
def test_lists_of_seeds(text: str) -> None:
    assert load(ClientConfig, {"seeds": text}, None, {}).seeds == tuple(text.split(","))


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("4096", 4096),
        ("0", 0),
        ("64MiB", 64 * MiB),
        ("64mb", 64 * MiB),
        ("1g", GiB),
        ("2 KiB", 2 * KiB),
        ("1.5g", 3 * GiB // 2),
        ("1t", 1024 * GiB),
        ("512Mi", 512 * MiB),
        ("64\u00a0MiB", 64 * MiB),
        ("2Gi", 2 * GiB),
        ("7b", 7),
        (" 7 ", 7),
        ("0.5k", 512),
        (".5g", GiB // 2),
        ("6.8719476736e+10", 64 * GiB),
        ("1e9", 10**9),
        ("2_000_000", 2 * 10**6),
        ("1Pi", 1 << 50),
    ],
)
def test_sizes(text: str, size: int) -> None:
    assert parse_size(text) == size
    if size >= MiB:
        environ = {"P2PKV_MEMORY_LIMIT_BYTES": text}
        assert load(NodeConfig, {}, None, environ).memory_limit_bytes == size


@pytest.mark.parametrize(
    "text", ["", "MiB", "-1", "1x", "1 MiBs", "1e", "1,024k", "0x10", "9" * 400, "1." + "1" * 99]
)
def test_an_invalid_size_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="such as 4096, 64MiB or 1g"):
        parse_size(text)
    with pytest.raises(ConfigError, match="memory_limit_bytes = "):
        build(NodeConfig, {"memory_limit_bytes": text})


@pytest.mark.parametrize(
    ("text", "value"), [("1", True), ("true", True), ("0", False), ("false", False)]
)
def test_booleans_are_parsed_from_the_environment(text: str, value: bool) -> None:
    assert load(NodeConfig, {}, None, {"P2PKV_INSECURE": text}).insecure is value


# --- what is refused


@pytest.mark.parametrize(
    ("field", "value", "allowed"),
    [
        ("cluster", "a b", "1 to 64 of a-z"),
        ("cluster", "", "1 to 64 of a-z"),
        ("node_id", "n" * 65, "1 to 64 of a-z"),
        ("control_port", -1, "`int` >= 0"),
        ("control_port", 65536, "`int` <= 65535"),
        ("weight", -0.5, "`float` >= 0"),
        ("weight", 1001, "`float` <= 1000"),
        ("weight", "heavy", "must be a number"),
        ("insecure", "maybe", "must be true or false"),
        ("bucket_count", 0, "`int` >= 1"),
        ("bucket_count", 65537, "`int` <= 65536"),
        ("bucket_count", 1000, "must be a power of two"),
        ("memory_limit_bytes", MiB - 1, f"`int` >= {MiB}"),
        ("memory_limit_bytes", 1.5, "expected `int`, got `float`"),
        ("metadata_limit_bytes", -1, "`int` >= 0"),
        ("hard_pin_quota", 1.1, "`float` <= 1"),
        ("session_ttl_s", 0, "`float` > 0"),
        ("session_ttl_s", 1e6, "`float` < 1000000"),
        ("session_ttl_s", float("inf"), "`float` < 1000000"),
        ("session_ttl_s", float("nan"), "`float`"),
        ("sessions_max", 0, "`int` >= 1"),
        ("moves_max", 65, "`int` <= 64"),
        ("move_bytes_per_s", 0, "`int` >= 1"),
        ("etcd_loss", "ignore", "one of serve|fence"),
        ("checksums", "never\n", "one of always|remote"),
        ("lease_s", "1m30s", "a time, such as 5, 200ms or 2m"),
        ("hot_copies", "enabled", "true or false"),
        ("hard_pin_quota", "25%", "a number, such as 0.5"),
        ("network_bytes_per_s", "10Gb/s", "bytes per second, such as 1.25GB/s"),
        ("reset_after_s", 10.0, "must be more than 10.0 s"),
        ("etcd.session_ttl_s", 1, "`int` >= 2"),
        ("etcd.session_ttl_s", 3601, "`int` <= 3600"),
        ("etcd.attempt_timeout_s", 0, "`float` > 0"),
        ("etcd.endpoints", [1], "expected `str`, got `int`"),
        ("etcd.endpoints", 5, "expected `array`, got `int`"),
        ("limits.key_bytes_max", 1025, "`int` <= 1024"),
        ("limits.key_bytes_max", 0, "`int` >= 1"),
        ("limits.batch_keys_max", 65537, "`int` <= 65536"),
        ("limits.message_bytes_max", MiB - 1, f"`int` >= {MiB}"),
        ("limits.inflight_max", 4097, "`int` <= 4096"),
        ("limits.scan_keys_max", 0, "`int` >= 1"),
        ("limits.head_bytes_max", 4 * KiB - 1, "`int` >= 4096"),
        ("limits.head_bytes_max", 16 * MiB, "17039360 or more, for 16384 keys of 1024 bytes"),
        ("bind", "localhost", "must be an IPv4 or IPv6 address"),
        ("bind", "", "must be an IPv4 or IPv6 address"),
        ("bind", "10.0.0.1", "must be a loopback address, unless insecure is set"),
        ("advertise", "host.example", "must be an IPv4 or IPv6 address"),
        ("advertise", "::", "must be an address that others can connect to"),
    ],
)
def test_the_error_for_an_invalid_value_names_the_field_and_the_allowed_values(
    field: str, value: Any, allowed: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        load(NodeConfig, {field: value}, None, {})
    message = str(caught.value)
    assert message.startswith(f"{field} = {value!r}: ")
    assert allowed in message


@pytest.mark.parametrize(
    ("tree", "complaint"),
    [
        ({"wieght": 1}, "unknown field `wieght`"),
        (
            {"etcd": {"endpoint": "x"}},
            "unknown field `etcd.endpoint`: did you mean `etcd.endp",
        ),
        ({"etcd": "http://a:1"}, "etcd = 'http://a:1': must be a table"),
        ({"limits": []}, r"limits = \[\]: must be a table"),
        ({"host": object()}, "not a configuration"),
        ([], r"the configuration = \[\]: must be a table"),
    ],
)
def test_unknown_fields_and_malformed_tables_are_rejected(tree: Any, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        build(NodeConfig, tree)


def test_a_table_and_a_value_of_one_name_are_refused() -> None:
    with pytest.raises(ConfigError, match="etcd = 'x': must be a table"):
        load(NodeConfig, {"etcd": "x", "etcd.user": "u"}, None, {})


def test_a_configuration_error_is_an_invalid_argument() -> None:
    assert issubclass(ConfigError, InvalidArgument)


def test_boundary_limits_are_accepted_if_head_bytes_max_is_large_enough() -> None:
    low = Limits(key_bytes_max=1, batch_keys_max=1, scan_keys_max=1, head_bytes_max=4 * KiB)
    assert build(NodeConfig, {"limits": low}).limits == low
    tree = {"batch_keys_max": 65536, "scan_keys_max": 1, "head_bytes_max": 65536 * 1040}
    assert build(NodeConfig, {"limits": tree}).limits.head_bytes_max == 65536 * 1040
    for field in ("batch_keys_max", "scan_keys_max"):
        with pytest.raises(ConfigError, match=r"limits\.head_bytes_max"):
            build(NodeConfig, {"limits": {field: 65536}})


# --- addresses


@pytest.mark.parametrize("bind", ["127.0.0.1", "127.1.2.3", "::1"])
def test_a_loopback_bind_address_does_not_require_insecure(bind: str) -> None:
    config = build(NodeConfig, {"bind": bind})
    assert config.advertised == bind


@pytest.mark.parametrize("bind", ["10.0.0.1", "fe80::1", "2001:db8::1"])
def test_a_non_loopback_bind_address_is_accepted_if_insecure_is_set(bind: str) -> None:
    assert build(NodeConfig, {"bind": bind, "insecure": True}).advertised == bind


@pytest.mark.parametrize("bind", ["0.0.0.0", "::"])
def test_a_wildcard_needs_an_address_to_advertise(bind: str) -> None:
    with pytest.raises(
        ConfigError, match=f"advertise = '': must be an address, since bind is {bind}"
    ):
        build(NodeConfig, {"bind": bind, "insecure": True})
    tree = {"bind": bind, "insecure": True, "advertise": "10.0.0.7"}
    assert build(NodeConfig, tree).advertised == "10.0.0.7"


# --- clients


@pytest.mark.parametrize("tree", [{}, {**SEEDS, "etcd": {"endpoints": ["http://a:1"]}}])
def test_a_client_needs_either_seeds_or_etcd(tree: Any) -> None:
    with pytest.raises(
        ConfigError, match=r"seeds = .*: must be exactly one of seeds and etcd_endpoints"
    ):
        build(ClientConfig, tree)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("timeout_s", 0),
        ("timeout_s", 1e6),
        ("connections_max", 0),
        ("connections_max", 1025),
        ("cluster", "/"),
    ],
)
def test_the_error_for_an_invalid_client_setting_names_the_field(field: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=f"^{field} = {value!r}: "):
        build(ClientConfig, {**SEEDS, field: value})


def test_nested_config_objects_are_validated_too() -> None:
    with pytest.raises(ConfigError, match=r"etcd\.attempt_timeout_s = -1: expected `float` > 0"):
        build(ClientConfig, {"etcd": EtcdConfig(attempt_timeout_s=-1)})


def test_building_leaves_the_given_tree_as_it_is() -> None:
    tree = {"memory_limit_bytes": "64MiB", "etcd": {"endpoints": "http://a:1"}}
    build(NodeConfig, tree)
    assert tree == {"memory_limit_bytes": "64MiB", "etcd": {"endpoints": "http://a:1"}}


# --- copies, presets, figures


def test_a_copy_with_other_values_is_validated() -> None:
    config = local()
    other = replace(config, weight=2.0, **{"etcd.user": "u"})
    assert (other.weight, other.etcd.user, other.memory_limit_bytes) == (2.0, "u", 256 * MiB)
    assert replace(config) == config
    with pytest.raises(ConfigError, match="weight = -1"):
        replace(config, weight=-1)


def test_local_takes_dotted_names() -> None:
    config = local(**{"etcd.endpoints": ("http://a:1",), "limits.inflight_max": 5})
    assert config.etcd.endpoints == ("http://a:1",)
    assert config.limits.inflight_max == 5


@pytest.mark.parametrize(
    ("memory", "given", "metadata"),
    [(MiB, 0, 16 * MiB), (GiB, 0, 128 * MiB), (GiB, 5, 5)],
)
def test_the_metadata_limit_defaults_to_an_eighth_of_the_memory_and_at_least_16_mib(
    memory: int, given: int, metadata: int
) -> None:
    tree = {"memory_limit_bytes": memory, "metadata_limit_bytes": given}
    assert build(NodeConfig, tree).metadata_bytes == metadata


@pytest.mark.parametrize("kind", [NodeConfig, EtcdConfig, Limits])
def test_the_defaults_are_allowed(kind: Any) -> None:
    assert msgspec.convert(msgspec.to_builtins(kind()), kind, strict=False) == kind()


def test_a_huge_file_is_rejected_without_reading_all_of_it(tmp_path: Path) -> None:
    huge = tmp_path / "model.bin"
    with huge.open("wb") as sparse:
        sparse.truncate(64 << 20)
    with pytest.raises(ConfigError, match=r"model\.bin.*larger than 16 MiB"):
        load(NodeConfig, {}, huge, {})
    with pytest.raises(ConfigError, match=r"etcd\.ca_file.*larger than 16 MiB"):
        _read_files(EtcdConfig(endpoints=("https://127.0.0.1:1",), ca_file=str(huge)))


@pytest.mark.parametrize(
    ("text", "name"),
    [('zone =\xa0"a"', "no-break space"), ("zone = “a”", "left double quotation mark")],
)
def test_a_pasted_special_character_is_named(tmp_path: Path, text: str, name: str) -> None:
    with pytest.raises(ConfigError, match=f"line 2.*replace the {name} there"):
        load(NodeConfig, {}, file(tmp_path, f"weight = 1\n{text}"), {})


ABSURD_FILES = {
    "tables": ("a = " + "{a = " * 5000 + "1" + "}" * 5000, "nested more than 8 deep"),
    "arrays": ("a = " + "[" * 5000 + "]" * 5000, "nested more than 8 deep"),
    "dotted name": ("a." * 30_000 + "a = 1", "nested more than 8 deep"),
    "quoted header": ("[" + '"a" . ' * 30_000 + "a]", "nested more than 8 deep"),
    "after strings": (
        '''a = ["\\"#", '\\', """#"""", ''' + "[" * 5000,
        "nested more than 8 deep",
    ),
    "digits": ("weight = " + "9" * 5000, "number of more than 1,000 characters"),
    "hexadecimal": ("weight = 0x" + "f" * 5000, "number of more than 1,000 characters"),
    "string": (f'zone = "{"a" * MiB}"', "1,048,576 characters outside comments"),
}


@pytest.mark.parametrize("case", ABSURD_FILES)
def test_an_absurd_file_is_rejected_with_its_line(tmp_path: Path, case: str) -> None:
    text, problem = ABSURD_FILES[case]
    with pytest.raises(ConfigError, match=rf"p2pkv\.toml' has .*{problem} \(at line 2\)"):
        load(NodeConfig, {}, file(tmp_path, f"# first line\n{text}"), {})


@pytest.mark.parametrize("quote", ['"', "'", '"""', "'''"])
def test_the_limits_allow_long_comments_strings_and_lists(tmp_path: Path, quote: str) -> None:
    password = "[{a." * 100 + "9" * 5000
    seeds = [f"tcp://node-{number}.rack.example.org:7000" for number in range(10_000)]
    text = f"# {'[{a.' * MiB}\netcd.password = {quote}{password}{quote}\nseeds = {seeds}"
    path = file(tmp_path, text)
    assert config_syntax.read_toml(path) == {"etcd": {"password": password}, "seeds": seeds}


def test_absurd_arguments_and_variables_get_a_short_error() -> None:
    tables, arrays = {}, []
    for _ in range(50_000):
        tables, arrays = {"a": tables}, [arrays]
    arguments = [{"etcd": tables}, {"zone": arrays}, {"zone": 10**5000}, {"a" * 5000: 1}]
    variables = [{"P2PKV_BUCKET_COUNT": "9" * 5000}, {"P2PKV_ETCD__ENDPOINTS": "[" * 5000}]
    for flags, environ in [*((a, {}) for a in arguments), *(({}, v) for v in variables)]:
        with pytest.raises(ConfigError) as caught:
            load(NodeConfig, flags, None, environ)
        assert len(str(caught.value)) < 1000


@pytest.mark.parametrize("given", [{}, {"weight": 1.0}, {"weight": 2.0}])
def test_an_unset_weight_stays_automatic_in_a_copy_and_in_a_pickle(given):
    made = NodeConfig(node_id="n", **given)
    for each in made, pickle.loads(pickle.dumps(made)), replace(made, zone="z"):
        assert (each.weight, each.has_automatic_weight) == (given.get("weight", 1.0), not given)
    assert pickle.loads(pickle.dumps(made)) == made
