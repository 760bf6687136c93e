#!/usr/bin/env python3
"""Films docs/lab.html for docs/lab.gif. Needs Chromium, and `pip install playwright pillow`."""
import io
import shutil
import sys
from pathlib import Path

from PIL import Image
from playwright.sync_api import sync_playwright

DOCS = Path(__file__).resolve().parents[2] / "docs"
FRAME_MS = 100
# What to click, the text to wait for, and the frames to stay after that.
SCENES = [
    (None, "elected in term 1", 22),
    ("#write", "x=1 committed", 34),
    ("#split", "cut off", 12),
    ("#write", "elected in term 2", 16),
    ("#write", "x=3 committed", 16),
    ("#heal", "x=2 failed", 30),
]


def film(page):
    # The film supplies the frames, so it is the same on a slow machine.
    page.add_init_script("requestAnimationFrame = () => {}")
    page.goto((DOCS / "lab.html").as_uri())
    page.wait_for_selector(".machine")
    page.evaluate("$('speed').value = 1")

    for button, text, rest in SCENES:
        if button:
            page.dispatch_event(button, "click")
        for _ in range(300):
            page.evaluate(f"jobs.then(() => onFrame(frameTime + {FRAME_MS})).then(() => jobs)")
            yield Image.open(io.BytesIO(page.screenshot(animations="disabled"))).convert("RGB")
            rest -= text in page.text_content("#cluster")
            if not rest:
                break
        else:
            sys.exit(f"the page never shows: {text}")


def save(frames):
    # With one palette, a frame only has to store what has moved.
    samples = frames[::10]
    width, height = samples[0].size
    strip = Image.new("RGB", (width, height * len(samples)))
    for n, frame in enumerate(samples):
        strip.paste(frame, (0, n * height))
    palette = strip.quantize(127, Image.Quantize.MAXCOVERAGE, kmeans=1)

    first, *rest = (frame.quantize(palette=palette, dither=Image.Dither.NONE) for frame in frames)
    first.save(DOCS / "lab.gif", save_all=True, append_images=rest, duration=FRAME_MS, loop=0)


with sync_playwright() as playwright:
    found = filter(None, map(shutil.which, ["chromium", "chromium-browser", "google-chrome"]))
    browser = playwright.chromium.launch(executable_path=next(found, None), args=["--disable-gpu", "--disable-lcd-text"])
    save(list(film(browser.new_page(viewport={"width": 1120, "height": 560}, device_scale_factor=0.75))))
