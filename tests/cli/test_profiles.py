"""How the command line chooses its server: profiles, variables and options."""

from __future__ import annotations

from pathlib import Path

import pytest

from cronoq.cli.connection import Misconfigured, Target, choose


def test_a_profile_gives_way_to_the_environment_and_that_to_the_command_line(
    tmp_path: Path,
) -> None:
    """The nearest word counts; files of a profile lie beside it."""
    file = tmp_path / "config.toml"
    file.write_text(
        '[profiles.default]\nendpoint = "https://a:1"\ntoken_env = "T"\nca = "ca.pem"\n'
        '[profiles.b]\nendpoint = "b:2"\ntoken = "token-of-profile-b"\n'
    )
    base = {"CRONOQ_CONFIG": str(file), "T": "token-of-default"}
    default = choose({}, None, base)
    assert (default.endpoint, default.token) == ("https://a:1", "token-of-default")
    assert default.ca == str(tmp_path / "ca.pem")
    assert choose({}, "b", base).token == "token-of-profile-b"
    assert choose({}, None, {**base, "CRONOQ_PROFILE": "b"}).endpoint == "b:2"
    assert choose({}, "b", {**base, "CRONOQ_ENDPOINT": "c:3"}).endpoint == "c:3"
    assert choose({"endpoint": "d:4"}, "b", {**base, "CRONOQ_ENDPOINT": "c:3"}).endpoint == "d:4"
    assert "token-of" not in repr(default)


@pytest.mark.parametrize(
    ("given", "profile", "variables", "warning"),
    [
        ({}, "b", {"CRONOQ_ENDPOINT": "c:3"}, "CRONOQ_ENDPOINT overrides"),
        ({}, "b", {"CRONOQ_TOKEN": "secret-c"}, "CRONOQ_TOKEN overrides"),
        ({}, None, {"CRONOQ_PROFILE": "b", "CRONOQ_ENDPOINT": "c:3"}, "CRONOQ_ENDPOINT overrides"),
        ({}, "", {}, "--profile is empty"),
        ({"endpoint": ""}, None, {}, "--endpoint is empty"),
        ({"token": ""}, "b", {}, "--token is empty"),
        ({"ca": ""}, None, {"CRONOQ_CA": "ca.pem"}, "--tls-ca is empty"),
        ({}, None, {"CRONOQ_CONFIG": "missing.toml"}, "no missing.toml"),
        ({}, "b", {"CRONOQ_ENDPOINT": "b:2"}, None),
        ({}, None, {"CRONOQ_ENDPOINT": "c:3"}, None),
        ({"endpoint": "d:4"}, "b", {"CRONOQ_ENDPOINT": "c:3"}, None),
        ({"token": ""}, None, {}, None),
    ],
)
def test_an_ignored_choice_of_server_is_reported(tmp_path, given, profile, variables, warning):
    """A leftover or unset shell variable sends the command elsewhere. No token is shown."""
    file = tmp_path / "config.toml"
    file.write_text(
        '[profiles.default]\nendpoint = "a:1"\n[profiles.b]\nendpoint = "b:2"\ntoken = "secret-b"\n'
    )
    said: list[str] = []
    choose(given, profile, {"CRONOQ_CONFIG": str(file), **variables}, warn=said.append)
    assert len(said) == (1 if warning else 0)
    assert all(warning in line and "secret" not in line for line in said)


@pytest.mark.parametrize(
    ("text", "profile", "said"),
    [
        ("[profiles.x]\n", "y", "no profile 'y'; there is x"),
        ("[profiles.y]\nendpont = 'a'\n", "y", "endpont: unknown key"),
        ("[profiles.y]\nendpoint = 7\n", "y", "endpoint must be a string"),
        ("[profiles.y]\ntoken = 'a'\ntoken_env = 'b'\n", "y", "exclude each other"),
        ("[[profiles]]\nendpoint = 'a'\n", "y", "must be written as"),
        ("[profile.default]\nendpoint = 'a'\n", "", "settings belong under"),
        ("endpoint = 'a'\n", "", "settings belong under"),
        ("[profiles", "y", "can't be read"),
        ("[profiles]\ny = 1\n", "y", "must be a table"),
    ],
)
def test_a_wrong_profile_is_explained(tmp_path: Path, text: str, profile: str, said: str) -> None:
    """With the file and the key."""
    file = tmp_path / "config.toml"
    file.write_text(text)
    with pytest.raises(Misconfigured, match=said.split("'", maxsplit=1)[0]):
        choose({}, profile, {"CRONOQ_CONFIG": str(file)}).client(deadline=1)


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("[profile.default]\nendpoint = 'a:1'\n", "b:2"),
        ("[[profiles]]\nendpoint = 'a:1'\n", "b:2"),
        ("endpoint = 'localhost:7070'\n", None),
        ("token = 'unneeded'\n", None),
    ],
)
def test_a_harmless_misplaced_setting_is_only_reported(
    tmp_path: Path, text: str, endpoint: str | None
) -> None:
    """It would not have changed the server."""
    file = tmp_path / "config.toml"
    file.write_text(text)
    said: list[str] = []
    target = choose({"endpoint": endpoint}, None, {"CRONOQ_CONFIG": str(file)}, warn=said.append)
    assert target.usable_endpoint() == (endpoint or Target().endpoint)
    assert len(said) == 1
