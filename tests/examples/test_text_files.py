"""`--data-dir` of the examples on text reads files as people have them."""

import argparse
import codecs
import json
import runpy
import sys
from types import SimpleNamespace

import pytest
from helpers.fake_images import EXAMPLES

sys.path.insert(0, str(EXAMPLES))

from common import text_data, text_files, token_data

TEXT = "Zoë était déjà à Besançon, où l'été\nest très chaud.\n"
RUSSIAN = "Вчера вечером мы долго гуляли по старому городу и говорили о книгах.\n"
CHAT = [{"role": "user", "content": "Zoë?"}, {"role": "assistant", "content": [{"type": "text", "text": "Yes."}]}]
CALLS = [{"type": "function", "function": {"name": "météo", "arguments": {"city": "Oslo"}}}]
SCHEMA = dict.fromkeys(("text", "messages", "prompt", "completion"))
PAIR = {"prompt": "Who?", "completion": "Zoë"}


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr(text_data.corpus, "__defaults__", (tmp_path / "cache",))
    monkeypatch.setattr(token_data, "CACHE", tmp_path / "cache")


def folder_of(tmp_path, files):
    for name, content in files.items():
        (path := tmp_path / ".home" / "notes" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    return tmp_path / ".home" / "notes"


def read(path, **options):
    return text_data.corpus(path, None, **options).read_bytes().decode()


def lines(*records):
    return "".join(json.dumps(record) + "\n" for record in records)


FILES = {
    "mark.md": (codecs.BOM_UTF8 + TEXT.encode(), TEXT),
    "notepad.txt": (TEXT.replace("\n", "\r\n").encode("utf-16"), TEXT),
    "unmarked.txt": (TEXT.encode("utf-16-le"), TEXT),
    "stray.txt": (TEXT + "\0", TEXT),
    "latin.txt": (TEXT.encode("latin-1"), TEXT),
    "text.jsonl": (lines({"text": "Zoë", "id": 1}, {"text": None}) + "\n" + lines({"text": "b"}), "Zoë\n\nb\n\n"),
    "separator.jsonl": ('{"text": "a\u2028b"}\n', "a\u2028b\n\n"),
    "pairs.jsonl": (
        lines({"prompt": "Who?", "completion": "Zoë"}, {"prompt": "It is", "completion": " blue"}),
        "Who?\nZoë\n\nIt is blue\n\n",
    ),
    "chat.jsonl": (lines({"messages": CHAT}), "user: Zoë?\nassistant: Yes.\n\n"),
    "turns.jsonl": (lines({"prompt": CHAT[:1], "completion": CHAT[1:]}), "user: Zoë?\nassistant: Yes.\n\n"),
    "array.json": (json.dumps([{"text": "a"}, {"text": "b"}], indent=2), "a\n\nb\n\n"),
    "lines.json": (lines({"text": "a"}, {"text": "b"}), "a\n\nb\n\n"),
    "plain.csv": ('id,text\n1,"a, ""b""\nc"\n2,007\n', 'a, "b"\nc\n\n007\n\n'),
    "EXCEL.CSV": ("Export;\r\n;\r\n Prompt;Completion\r\nWer, bitte?;Zoë\r\n".encode("cp1252"), "Wer, bitte?\nZoë\n\n"),
    "typed.csv": ('id, "text", kind\n1, "a, b", x\n2, c, y\n', "a, b\n\nc\n\n"),
    "spaces.csv": ('Export\nPROMPT; Completion\nWho?; Zoë\nIt is; " blue"\n', "Who?\nZoë\n\nIt is blue\n\n"),
    "leading.tsv": ("prompt\tcompletion\nIt is\t blue\n", "It is blue\n\n"),
    "column.csv": ("text\na, b\n", "a, b\n\n"),
    "tabs.tsv": ('text\tid\n"Hi," she said\t1\n', '"Hi," she said\n\n'),
    "column.tsv": ('text\n"Hi", she said\n', '"Hi", she said\n\n'),
    "spreadsheet.tsv": ('id\ttext\n1\t"a\n""b"""\n2\tc\n', 'a\n"b"\n\nc\n\n'),
    "excel.tsv": ('id\ttext\n1\t"a, b"\n2\t"Say ""c"""\n', 'a, b\n\nSay "c"\n\n'),
    "all quoted.tsv": ('"id"\t"text"\n"1"\t"a"\n', "a\n\n"),
    "code.tsv": ('id\ttext\n1\t"if a:\n\t\tb"\n', "if a:\n\t\tb\n\n"),
    "schema.jsonl": (
        lines(SCHEMA | PAIR, SCHEMA | {"text": "a"}, SCHEMA | {"messages": CHAT[:1]}),
        "Who?\nZoë\n\na\n\nuser: Zoë?\n\n",
    ),
    "blanks.jsonl": (lines(PAIR | {"text": " ", "messages": []}, PAIR | {"text": float("nan")}), 2 * "Who?\nZoë\n\n"),
    "schema.csv": ("text,messages,prompt,completion\n,[],Who?,Zoë\na,,,\n", "Who?\nZoë\n\na\n\n"),
    "no prompt.jsonl": (lines({"prompt": "", "completion": "a"}), "a\n\n"),
    "zero.jsonl": (lines({"prompt": "1 - 1?", "completion": 0}), "1 - 1?\n0\n\n"),
    "heading.jsonl": (lines({"exported": "today"}, {"text": "a"}), "a\n\n"),
    "heading.json": (json.dumps([None, {"text": "a"}]), "a\n\n"),
    "calls.jsonl": (
        lines({"messages": [{"role": "assistant", "tool_calls": CALLS} | more for more in ({}, {"content": None})]}),
        2 * f"assistant: {json.dumps(CALLS, ensure_ascii=False)}\n" + "\n",
    ),
    "parts.jsonl": (
        lines({"messages": [{"role": "assistant", "content": [{"type": "tool_use", "name": "f"}]}]}),
        'assistant: {"type": "tool_use", "name": "f"}\n\n',
    ),
}


@pytest.mark.parametrize("name", FILES)
def test_a_file_is_read_as_meant_alone_and_in_a_folder(tmp_path, name):
    content, meant = FILES[name]
    folder = folder_of(tmp_path, {name: content})
    assert read(folder) == meant
    assert read(folder / name) == meant


def test_utf_8_is_not_mistaken_for_a_code_page():
    """charset-normalizer ranks cp1252 first for some pages with many signs, such as the README."""
    for page in (*EXAMPLES.parent.glob("*.md"), *EXAMPLES.parent.glob("docs/*.md")):
        assert b"".join(text_files.Texts(page).documents(None)).decode() == page.read_text(encoding="utf-8")


def test_another_code_page_is_refused_until_it_is_named(tmp_path):
    folder = folder_of(tmp_path, {"russian.txt": RUSSIAN.encode("cp1251")})
    with pytest.raises(text_files.DataNotFoundError, match=r"--encoding.*russian\.txt"):
        read(folder)
    folder_of(tmp_path, {"unicode.txt": TEXT})
    assert read(folder, encoding="cp1251") == RUSSIAN + TEXT


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", "text,messages\na,2\n,4\n"),
        ("a.jsonl", lines({"text": "a", "messages": 2}, {"text": None, "messages": 4})),
    ],
    ids=["csv", "jsonl"],
)
def test_a_number_of_messages_is_no_document(tmp_path, name, content):
    assert read(folder_of(tmp_path, {name: content})) == "a\n\n"


@pytest.mark.parametrize("record", [{"messages": ["a warning"]}, {"text": {"size": 12}}], ids=str)
def test_a_log_with_a_field_of_the_same_name_is_left_out(tmp_path, record):
    texts = text_files.Texts(folder_of(tmp_path, {"a.txt": "hello", "log.jsonl": lines({"step": 1}, record)}))
    assert list(texts.documents(None)) == [b"hello"]
    assert "line 2" in texts.report()


def test_options_name_the_encoding_and_the_field(tmp_path):
    folder = folder_of(tmp_path, {"a.csv": "id,Body\n1,čaj\n".encode("iso8859-2")})
    assert read(folder, encoding="iso8859-2", field="body") == "čaj\n\n"


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", '{"text": "a"}\n{"text": "b\n', "a.jsonl, line 2: .* JSON"),
        ("a.jsonl", lines({"body": "a"}, {"body": "b"}), "(?s)there is no text in.*body.*--text-field"),
        ("a.jsonl", lines({"messages": [{"role": "user", "value": "a"}]}), "a.jsonl, line 1: .*`role` and `content`"),
        ("a.jsonl", lines({"text": "a", "Text": "b"}), "a.jsonl, line 1: .*`text` twice"),
        ("a.csv", "text,id,text\na,1,b\n", "a.csv, line 2: .*`text` twice"),
        ("a.jsonl", lines({"messages": ["hello"]}), "a.jsonl, line 1: .*`role` and `content`"),
        ("a.csv", "text,messages\n,[{'role': 'user'}]\n", "a.csv, line 2: `messages` is not JSON.*--text-field"),
        ("a.csv", "id,text\n1,a, b\n", "a.csv, line 2: 3 cells"),
        ("a.csv", 'id,text\n1,"a\n2,b\n', "a.csv, line 3: "),
        ("a.csv", "id,kind\n1,text\n", "(?s)there is no text in.*--text-field"),
    ],
)
def test_a_broken_file_is_named_with_its_line(tmp_path, name, content, message):
    with pytest.raises((ValueError, text_files.DataNotFoundError), match=message):
        read(folder_of(tmp_path, {name: content}))


@pytest.mark.parametrize(
    ("content", "as_text", "as_csv"),
    [
        ('text\tid\n"a\t1\nb\t2\nc"\t3\n', ['"a', "b", 'c"'], ["a\t1\nb\t2\nc"]),
        ('id\ttext\n1\t"a\n2\tb\n3\tc"\n', ['"a', "b", 'c"'], ["a\n2\tb\n3\tc"]),
        ('text\tid\n"a\t1\nb\nc"\t3\n', ['"a', "b", 'c"'], ["a\t1\nb\nc"]),
        ('text\n"a\nb\nc"\n', ['"a', "b", 'c"'], ["a\nb\nc"]),
        ('id\ttext\n1\t"Come back soon."\n2\tx = ""\n', ['"Come back soon."', 'x = ""'], ["Come back soon.", 'x = ""']),
        ('text\n"Come back soon."\n', ['"Come back soon."'], ["Come back soon."]),
        ('completion\tprompt\n"a\tb"\n', ['b"\n"a'], ["a\tb"]),
    ],
)
def test_quotes_that_may_be_text_change_no_rows_or_cells_unasked(tmp_path, content, as_text, as_csv):
    folder = folder_of(tmp_path, {"a.tsv": content})
    with pytest.raises(ValueError, match=r"a\.tsv, line 2: .*--tsv-quotes"):
        read(folder)
    assert read(folder, tsv_quotes="text").split("\n\n") == [*as_text, ""]
    assert read(folder, tsv_quotes="csv").split("\n\n") == [*as_csv, ""]


def test_the_command_line_says_what_quotes_mean(tmp_path):
    parser = argparse.ArgumentParser()
    text_data.add_text_options(parser, 100)
    options = text_data.reading(parser.parse_args(["--tsv-quotes", "text"]))
    assert read(folder_of(tmp_path, {"a.tsv": 'text\n"a"\n'}), **options) == '"a"\n\n'


def test_records_without_text_are_counted_wherever_they_are(tmp_path):
    files = {"a.jsonl": lines({"body": "a"}, {"text": "b"}, {"text": None}), "b.csv": "id,text\n1,c\n\n,\n2,\n"}
    texts = text_files.Texts(folder_of(tmp_path, files | {"log.jsonl": lines({"loss": 1}) + '{"lo'}))
    assert list(texts.documents(None)) == [b"b", b"c"]
    report = texts.report()
    assert "left out, records without text: a.jsonl (2, first: line 1 has body instead of `text`" in report
    assert "b.csv (1, first: line 5 is empty)" in report
    assert "log.jsonl" in report


def test_a_prompt_without_its_completion_is_skipped_and_counted(tmp_path):
    unanswered = [{"prompt": "Why?", "completion": value} for value in (None, float("nan"), " ")]
    files = {"a.jsonl": lines(PAIR, *unanswered), "b.csv": "prompt,completion\nWhy?,\nWho?,Zoë\n"}
    texts = text_files.Texts(folder_of(tmp_path, files | {"c.jsonl": lines(*unanswered)}))
    assert list(texts.documents(None)) == 2 * ["Who?\nZoë".encode()]
    assert "a.jsonl (3, first: line 2 has no `completion`), b.csv (1, first: line 2 has no" in texts.report()
    assert "c.jsonl (3, first: line 1 has no `completion`)" in texts.report()
    assert "empty" not in texts.report()


def test_hidden_and_binary_files_are_left_out_and_too_little_text_is_reported_first(tmp_path, monkeypatch, capsys):
    files = {".env": "PASSWORD=1", ".git/config": "[core]", "paper.pdf": "%PDF-1.4\n1 0 obj", "a.txt": TEXT}
    files |= {"photo.jpg": b"\xff\xd8\xff\xe0\0\x10JFIF\0" + bytes(range(256)), "budget.csv": "month,sum\n1,2\n"}
    folder = folder_of(tmp_path, files | {"sub/b.txt": TEXT.encode("utf-16")})
    assert read(folder) == 2 * TEXT
    monkeypatch.setattr(sys, "argv", ["gpt.py", "--data-dir", str(folder), "--log-dir", str(tmp_path / "logs")])
    monkeypatch.setenv("LOCAL_RANK", "0")  # as under torchrun
    with pytest.raises(SystemExit, match="2"):
        runpy.run_path(str(EXAMPLES / "gpt.py"), run_name="__main__")
    out, error = capsys.readouterr()
    for line in ("read as utf-8: a.txt", "read as utf-16: sub/b.txt", "left out, hidden: .env, .git"):
        assert line in out
    assert "left out, not text: paper.pdf" in out
    assert "(--encoding names it): photo.jpg" in out
    assert "budget.csv" in out
    assert f"{2 * len(TEXT.encode())} bytes of text are too few: it takes 19,521" in error


class Tokenizer:
    """Tokens are characters."""

    name_or_path, eos_token_id, bos_token_id, chat_template = "letters", 0, 1, "a template"

    def __len__(self):
        return 256

    def __call__(self, text, add_special_tokens=True, **_):
        return {"input_ids": [1] * add_special_tokens + list(map(ord, text))}

    def apply_chat_template(self, messages, tokenize):
        return "\1" + "".join(f"<{message['role']}>{message['content']}" for message in messages)


def test_each_record_is_a_document_and_chats_follow_the_models_template(tmp_path):
    folder = folder_of(tmp_path, {"a.jsonl": lines({"text": "Zoë"}, {"messages": CHAT}, {"text": "x" * 20})})
    train, _ = token_data.windows(Tokenizer(), 1, folder, 1000, 1)
    assert "".join(map(chr, train[0].flatten())).startswith("\1Zoë\0\1<user>Zoë?<assistant>Yes.\0\1x")


def test_the_template_gets_tool_calls_but_no_nulls_of_a_common_schema(tmp_path):
    question = {"role": "user", "content": "Rain?"}
    call = {"role": "assistant", "tool_calls": CALLS}
    folder = folder_of(tmp_path, {"a.jsonl": lines({"messages": [question | {"tool_calls": None}, call]})})
    [document] = text_files.Texts(folder).documents(None, chat=json.dumps)
    assert json.loads(document) == [question, call | {"content": ""}]


def test_tokens_must_fill_a_batch_and_the_limit_is_reported(tmp_path, capsys):
    args = {"data_dir": folder_of(tmp_path, {"a.txt": "x" * 500}), "text_bytes": 100, "context": 8, "batch_size": 16}
    args |= {"data_shares": "fixed", "encoding": None, "text_field": None}
    with pytest.raises(ValueError, match="10 training windows of 8 tokens are less than a batch of 16"):
        token_data.TokenData(SimpleNamespace(**args), Tokenizer()).check()
    assert "--text-bytes 100 leaves out the rest" in capsys.readouterr().out
