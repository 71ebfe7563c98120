Rails.application.routes.draw do
  post "/order", to: "orders#create"
  # GUIDE: pyramid#create
end
