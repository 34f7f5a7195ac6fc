import cronoq

app = cronoq.App()


@app.task(kind="count_words")
def count_words(text: str) -> int:
    return len(text.split())


if __name__ == "__main__":
    app.run_forever()
