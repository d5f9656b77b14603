"""A WebKitGTK browser with tabs, for browser.js.

Usage: browser.py PROFILE [FEATURE...]

Reads one JSON command a line from standard input, and writes one JSON answer for each. When its input ends, it kills
WebKit's processes, even stopped ones, and exits.
"""

import contextlib
import json
import os
import signal
import sys
from pathlib import Path

import gi

gi.require_versions({"Gtk": "3.0", "WebKit2": "4.1"})
from gi.repository import GLib, Gtk, WebKit2


class Browser:
    """Each public method is a command. It calls `answer` once, with a result or an error."""

    def __init__(self, profile, features):
        storage = WebKit2.WebsiteDataManager(base_data_directory=f"{profile}/data", base_cache_directory=f"{profile}/cache")
        self._context = WebKit2.WebContext(website_data_manager=storage)
        self._settings = settings_with(features)
        self._views = []
        # As in a browser, only the notebook's current page is visible.
        self._notebook = Gtk.Notebook(show_tabs=False)
        window = Gtk.Window(default_width=1280, default_height=900, child=self._notebook)
        window.show_all()

    def new(self, answer):
        view = WebKit2.WebView(web_context=self._context, settings=self._settings, visible=True)
        self._views.append(view)
        self._notebook.set_current_page(self._notebook.append_page(view, None))
        answer(len(self._views) - 1)

    def load(self, answer, tab, url=None):
        """Loads a URL, or reloads the page."""
        view = self._views[tab]

        def on_change(_view, event):
            if event == WebKit2.LoadEvent.FINISHED:
                view.disconnect(handler)
                answer()

        handler = view.connect("load-changed", on_change)
        if url:
            view.load_uri(url)
        else:
            view.reload()

    def run(self, answer, tab, body):
        """Runs the body of an async function that returns a string."""

        def on_end(view, task):
            try:
                answer(view.call_async_javascript_function_finish(task).to_string())
            except GLib.Error as error:
                answer(error=error.message)

        self._views[tab].call_async_javascript_function(body, -1, None, None, None, None, on_end)

    def show(self, answer, tab):
        self._notebook.set_current_page(self._notebook.page_num(self._views[tab]))
        answer()

    def close(self, answer, tab):
        def on_close(view):
            view.destroy()
            answer()

        self._views[tab].connect("close", on_close)
        self._views[tab].try_close()

    def processes(self, answer, program):
        """Lists the ids of this browser's living processes that run a program."""
        answer([pid for pid in children() if program_of(pid) == program])


def settings_with(features):
    settings = WebKit2.Settings(hardware_acceleration_policy=WebKit2.HardwareAccelerationPolicy.NEVER)
    known = WebKit2.Settings.get_all_features()
    for feature in map(known.get, range(known.get_length())):
        if feature.get_identifier() in features:
            settings.set_feature_enabled(feature, True)
    return settings


def children():
    pids = []
    for thread in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # The thread has ended.
            pids += map(int, (thread / "children").read_text().split())
    return pids


def program_of(pid):
    with contextlib.suppress(OSError):  # The process has ended.
        return Path(f"/proc/{pid}/exe").readlink().name


def main():
    browser = Browser(sys.argv[1], sys.argv[2:])

    def on_input(channel, _condition):
        line = channel.readline()
        if not line:
            end()
        command = json.loads(line)

        def answer(result=None, error=None):
            print(json.dumps({"id": command["id"], "result": result, "error": error}), flush=True)

        try:
            getattr(browser, command["name"])(answer, *command["args"])
        except Exception as error:
            answer(error=repr(error))
        return GLib.SOURCE_CONTINUE

    GLib.io_add_watch(GLib.IOChannel.unix_new(0), GLib.PRIORITY_DEFAULT, GLib.IO_IN | GLib.IO_HUP, on_input)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        GLib.unix_signal_add(GLib.PRIORITY_DEFAULT, number, end)
    GLib.MainLoop().run()


def end():
    """Exits without returning to the main loop, in which WebKit would replace the killed processes."""
    for pid in children():
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    os._exit(0)


main()
