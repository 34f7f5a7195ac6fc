"""The reference of SDK options never drops an option silently."""

import pytest

from tools.sdk_options import rust_options, table, typescript_options


def test_a_wrapped_declaration_keeps_its_type_and_comment():
    """Formatters wrap long comments and unions."""
    source = (
        "export interface A extends B {\n  /**\n   * One\n   * two.\n   */\n"
        "  readonly a?:\n    | string\n    | number\n    | undefined;\n}\n"
    )
    rows = table("A", list(typescript_options(source, "A")))
    assert "| `a` | `string` \\| `number` | One two. |" in rows


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("pub struct AB {\n}", "not found"),
        ("pub struct A {\n    fields!();\n}", "cannot parse"),
        ("pub struct A {\n    pub slots: u32,\n}", "no doc comment for slots"),
    ],
)
def test_what_cannot_be_documented_is_an_error(source, message):
    """The message names the cause."""
    with pytest.raises(ValueError, match=message):
        list(table("A", list(rust_options(source, "A"))))
