"""The command of each task."""

import click

from p2pfleet.cli.convert import precision_option
from p2pfleet.cli.tasks.command import task_command
from p2pfleet.cli.tasks.scores import show_scores
from p2pfleet.tasks import options

embed = task_command(
    "embed",
    "embeddings.parquet",
    """Compute a vector for each text, picture or sound in INPUTS.

    MODEL is hf:ORG/NAME, a model folder, or an ONNX file with its tokenizer.json. INPUTS are a
    table (CSV, TSV, JSONL, Parquet, Excel), a text file with one text per line, or folders of
    texts, pictures or sound. The output has the input's rows and columns, and the column
    'embedding'.

    \b
    p2pfleet embed hf:sentence-transformers/all-MiniLM-L6-v2 papers.csv --column abstract --local
    """,
    options.EmbedOptions,
)

classify = task_command(
    "classify",
    "labels.csv",
    """Label each picture, text or sound in INPUTS.

    MODEL is hf:ORG/NAME, a model folder, or an ONNX file with its config.json. INPUTS are pictures,
    recordings, folders, a table (CSV, TSV, JSONL, Parquet, Excel), or a text file with one text per
    line. The output has a row for each picture, text or detection, with its labels and their
    scores.

    \b
    p2pfleet classify hf:microsoft/resnet-50 photos/ --top 3 --output labels.csv --local
    p2pfleet classify hf:facebook/bart-large-mnli posts.csv --labels sport,politics --local
    """,
    options.ClassifyOptions,
)

train = task_command(
    "train",
    "vectors.parquet",
    """Make a classifier from the labelled texts or pictures in INPUTS.

    MODEL is an encoder, as for embed. INPUTS are a table with a column of labels, or a folder with
    a folder of files for each class. Volunteers compute each row's vector, and this machine fits a
    linear head and tests it on held-out rows. The output is a model for classify.

    \b
    p2pfleet train hf:sentence-transformers/all-MiniLM-L6-v2 rows.csv --label topic --output topics
    """,
    options.TrainOptions,
    show_scores,
)

entities = task_command(
    "entities",
    "entities.csv",
    """Find the names of people, places and the like in INPUTS.

    MODEL is a token classifier: hf:ORG/NAME, a model folder, or an ONNX file with its
    tokenizer.json and config.json. INPUTS are a table (CSV, TSV, JSONL, Parquet, Excel), a text
    file with one text per line, or folders of texts or PDF files. The output has a row for each
    entity, with its text, label, score and offsets, and an empty one for a text without entities.

    \b
    p2pfleet entities hf:dslim/bert-base-NER articles.csv --column text --local
    """,
    options.EntityOptions,
)

transcribe = task_command(
    "transcribe",
    "transcripts.csv",
    """Write down the speech in INPUTS.

    MODEL is a Whisper model. INPUTS are sound files, videos, folders, or a table of paths. The
    output has a row for each segment of speech, with its file, times and text.
    For a single recording, --output may also name a .srt or .vtt file.

    \b
    p2pfleet transcribe hf:openai/whisper-small interviews/ --subtitles srt --local
    """,
    options.TranscribeOptions,
)

rerank = task_command(
    "rerank",
    "scores.csv",
    """Score each pair of a query and a passage in INPUTS.

    MODEL is a cross-encoder: hf:ORG/NAME, a model folder, or an ONNX file with its tokenizer.json.
    INPUTS is a table. The output has its rows in the same order, its columns, and the column
    'score'. A higher score means a more relevant passage.

    \b
    p2pfleet rerank hf:cross-encoder/ms-marco-MiniLM-L6-v2 pairs.csv --query q --passage text
    """,
    options.RerankOptions,
)

generate = task_command(
    "generate",
    "answers.jsonl",
    """Answer each prompt in INPUTS with a language model.

    MODEL is hf:ORG/NAME, a model folder, or an ONNX decoder with its tokenizer.json. INPUTS are an
    OpenAI batch file, a table (CSV, TSV, JSONL, Parquet, Excel) with a column of prompts or
    messages, a text file with one prompt per line, or folders of text files. The output has the
    input's rows and the column 'answer', or the fields of --schema; a .jsonl output for a batch
    file has OpenAI's format.

    \b
    p2pfleet generate ./smollm2/ prompts.jsonl --max-tokens 128 --output answers.jsonl --local
    """,
    options.GenerateOptions,
)
precision_option(generate)  # it is about the model, and no field of the task
click.option(
    "--gpu", is_flag=True,
    help="Also compute on this machine's GPU, through PyTorch, without a sandbox (experimental).",
)(generate)  # fmt: skip
