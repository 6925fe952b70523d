"""Runs shell scripts inside a `LinuxMachine`. This program uses only the standard library.

A client sends one script and closes its sending side. The response is the script's output, a
newline and its exit code.
"""

import socketserver
import subprocess
import sys
import tempfile


class ScriptHandler(socketserver.StreamRequestHandler):
    """Runs the script of one connection."""

    def handle(self) -> None:
        """Run the script, and send its output and exit code."""
        argv = ["bash", "-c", self.rfile.read().decode()]
        # With a pipe, programs that the script leaves running would delay the response.
        with tempfile.TemporaryFile(dir="/run") as output:
            code = subprocess.call(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            output.seek(0)
            self.wfile.write(output.read() + f"\n{code}".encode())


if __name__ == "__main__":
    socketserver.ThreadingTCPServer((sys.argv[1], int(sys.argv[2])), ScriptHandler).serve_forever()
