import os
import subprocess
import sys
from pathlib import Path


def test_django_tests_pass_with_pymysql(mysql_server_url):
    """Django's settings are global, so another database needs a process of its own."""
    command = [sys.executable, "-m", "pytest", "test_django.py", "test_django_guide.py"]
    subprocess.run(command, cwd=Path(__file__).parent, env=os.environ | {"DJANGO_DRIVER": "pymysql"}, check=True)
