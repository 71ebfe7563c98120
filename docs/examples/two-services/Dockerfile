# The image of the projector. Its context is docs/examples/recipes.
FROM docker.io/library/python:3.13-slim
COPY requirements.txt /
RUN grep -E '^(fastapi|psycopg|uvicorn)' /requirements.txt | xargs pip install --no-cache-dir
COPY projection.py /
USER 65532:65532
ENTRYPOINT ["python", "/projection.py"]
