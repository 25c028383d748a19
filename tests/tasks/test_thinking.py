"""``--think`` and ``--no-think``, with templates that behave like the published ones."""

from __future__ import annotations

import tempfile
from datetime import datetime
from pathlib import Path

import pytest
from openai.types.chat import ChatCompletion

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.text import chat_template
from tests.generation.tiny_model import END, TEMPLATE, tokenizer, write_model
from tests.support.generation.prompts import (  # noqa: F401
    answer,
    batch_file,
    model,
    prepare,
    responses,
    results,
    units,
)

HEAD = "{{ messages[0].content }}|"
CLOSES = HEAD + "{% if enable_thinking is false %}<think></think>{% endif %}"
OPENS = HEAD + "{% if thinking %}<think>{% else %}</think>{% endif %}"
FORCED = HEAD + "<think>\n\n"


def template(source):
    write_model(Path("tiny"), source)


def texts(prepared):
    return list(map(tokenizer().decode, units(prepared)))


@pytest.mark.parametrize(
    ("source", "options", "ending", "limit", "warned"),
    [
        (CLOSES, {}, "", 2048, ""),
        (CLOSES, {"think": False}, "<think></think>", 256, ""),
        (CLOSES, {"think": True}, "", 2048, ""),
        (CLOSES, {"schema": {"type": "boolean"}}, "<think></think>", 6, ""),
        (CLOSES, {"schema": {"type": "boolean"}, "think": True}, "<think>\n", 2048, ""),
        (OPENS, {}, "</think>", 256, ""),
        (OPENS, {"think": True}, "<think>", 2048, ""),
        (FORCED, {}, "<think>\n", 2048, ""),
        (FORCED, {"think": True, "max_tokens": 9}, "<think>\n", 9, ""),
        (FORCED, {"choices": "a,b"}, "<think>\n", 2048, "cannot stop"),
        (HEAD, {"think": False}, "", 256, "no switch"),
        (HEAD, {"think": True}, "", 2048, "no switch"),
        (HEAD, {"schema": {"type": "boolean"}}, "", 6, ""),
    ],
)
def test_the_switch_the_limit_and_the_warning(source, options, ending, limit, warned):
    write_model(Path("tiny"), source, context=4096)
    prepared = prepare(["a"], hint=False, **options)
    assert (texts(prepared), units(prepared, "max_tokens")) == ([f"a|{ending}"], [limit])
    assert [warned in one for one in prepared.assumptions] == [True] * bool(warned)


@pytest.mark.parametrize("form", [{"choices": "a,b"}, {"schema": {"type": "boolean"}}])
def test_a_mask_waits_for_reasoning_only_if_the_model_knows_its_tags(form):
    template(HEAD)
    with pytest.raises(P2pfleetError, match="cannot think"):
        prepare(["a"], think=True, **form)
    assert prepare(["a"], think=True, system="Reason in <think> tags.", **form).units == 1
    special = tokenizer()
    special.add_tokens(["</think>"])
    special.save("tiny/tokenizer.json")
    assert "fails unless" in prepare(["a"], think=True, **form).assumptions[0]


def test_a_model_that_cannot_stop_thinking_is_refused_with_no_think():
    template(FORCED)
    with pytest.raises(P2pfleetError, match="cannot stop thinking"):
        prepare(["a"], think=False)


@pytest.mark.parametrize(
    ("source", "output", "reasoning", "text"),
    [
        (CLOSES, "<think>\nHm.\n</think>\n\nYes </think>", "Hm.", "Yes </think>"),
        (CLOSES, " Yes", None, " Yes"),
        (OPENS, "Hm.</think>Yes", "Hm.", "Yes"),
        (FORCED, "Hm. END\n</think>\nYes END no", "Hm. END", "Yes "),
        (HEAD + "{# [THINK] #}", "[THINK]Hm.[/THINK]Yes", "Hm.", "Yes"),
    ],
)
def test_the_reasoning_gets_a_column_and_stop_strings_do_not_end_it(
    source, output, reasoning, text
):
    template(source)
    prepared = prepare(["a"], think=True, stop="END")
    (row,) = results(prepared, answer(output, END))
    assert (row["reasoning"], row["answer"], row["error"]) == (reasoning, text, None)
    assert units(prepared, "stops") == [None]


def test_a_closing_tag_that_is_a_token_counts_only_as_that_token():
    template(FORCED)
    special = tokenizer()
    special.add_special_tokens(["<think>", "</think>"])
    special.save("tiny/tokenizer.json")
    output = answer(
        "</think>", special.token_to_id("</think>"), *tokenizer().encode("Yes").ids, END
    )
    (row,) = results(prepare(["a"], think=True), output)
    assert (row["reasoning"], row["reasoning_tokens"], row["answer"]) == ("</think>", 9, "Yes")


def test_under_a_schema_the_reasoning_precedes_fields_of_any_name():
    template(CLOSES)
    schema = {"properties": {"reasoning": {"enum": ["</think>"]}}, "type": "object"}
    output = answer('Hm.</think>\n{"reasoning": "</think>"}', END)
    (row,) = results(prepare(["a"], schema=schema, think=True), output)
    assert (row["reasoning"], row["answer_reasoning"]) == ("Hm.", "</think>")


def test_reasoning_without_an_end_is_kept_and_is_no_answer():
    template(OPENS)
    cut, ended = results(
        prepare(["a", "b"], think=True, max_tokens=3), answer("Hm."), answer("?", END)
    )
    assert (cut["reasoning"], cut["answer"], ended["answer"]) == ("Hm.", None, None)
    assert "cut off after 3 tokens: run again with a higher --max-tokens" in cut["error"]
    assert "without an answer" in ended["error"]


def test_without_an_option_the_reasoning_has_its_own_column():
    template(CLOSES)
    (row,) = results(prepare(["a"]), answer("<think>Hm.</think>Yes", END))
    assert (row["answer"], row["reasoning"]) == ("Yes", "Hm.")


def test_each_request_has_its_own_variables_unless_an_option_replaces_the_switch():
    template("{{ tone }}" + CLOSES)
    values = {"enable_thinking": True}, {"enable_thinking": False, "tone": "!", "messages": []}
    file = batch_file(*({"chat_template_kwargs": one} for one in values))
    prepared = prepare(file)
    assert texts(prepared) == ["Hello|", "!Hello|<think></think>"]
    lines = responses(prepared, answer("<think>Hm.</think>A", END), answer("B", END))
    one, two = (ChatCompletion.model_validate(x["response"]["body"]).choices[0] for x in lines)
    assert (one.message.content, one.message.model_extra) == ("A", {"reasoning_content": "Hm."})
    assert (two.message.content, two.message.model_extra) == ("B", {})
    assert texts(prepare(file, think=False))[0] == "Hello|<think></think>"


@pytest.mark.parametrize(
    ("url", "body"),
    [
        ("chat/completions", {"reasoning_effort": "none", "verbosity": "medium"}),
        (
            "responses",
            {
                "messages": None,
                "input": "Hello",
                "text": {"verbosity": None},
                "reasoning": {"effort": "none", "context": "auto", "summary": None},
            },
        ),
    ],
)
def test_a_reasoning_effort_of_none_turns_thinking_off_unless_a_switch_is_set(url, body):
    template(CLOSES)
    other = {**body, "chat_template_kwargs": {"thinking": True}, "tool_choice": "auto"}
    file = batch_file(body, other, url=f"/v1/{url}")
    assert texts(prepare(file)) == ["Hello|<think></think>", "Hello|"]
    assert texts(prepare(file, think=True)) == ["Hello|", "Hello|"]


def test_all_prompts_have_one_date_which_a_resumed_job_keeps(monkeypatch):
    days = iter(range(1, 29))

    class Clock(datetime):
        @classmethod
        def now(cls, tz=None):
            return cls(2030, 1, next(days))

    def prepared(source, mark=""):
        folder = Path(tempfile.mkdtemp(dir="."))
        key, _, date = mark.partition(" ")
        return prepare_task(
            Generate(), "tiny", source, folder, marks=lambda _, asked: date * (asked == key)
        )

    monkeypatch.setattr(chat_template, "datetime", Clock)
    template('{{ strftime_now("%d %B %Y") }}' + TEMPLATE)
    rows = list(map(str, range(300)))
    first = prepared(rows)
    assert {text[:15] for text in texts(first)} == {"01 January 2030"}
    mark = next(read_row_index(first.rows)).task["resume_mark"]
    assert units(prepared(rows, mark)) == units(first)
    assert texts(prepared(["other"], mark))[0].startswith("03 January")
