"""APScheduler without HTTP. Its job prints a line."""

from apscheduler.schedulers.blocking import BlockingScheduler

scheduler = BlockingScheduler()
scheduler.add_job(lambda: print("the job has run", flush=True), "interval", seconds=0.1)
scheduler.start()
